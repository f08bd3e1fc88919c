// When the interpreter has ended, CPython before 3.14 ends each daemon thread that wants its lock by unwinding it. pyarrow wants that lock in destructors,
// which nothing may unwind: a program that has done all its work would abort. Here such a thread stays where it is, as later versions of CPython have it.
//
// Thread safety: `KeepDaemons` belongs to the thread that ends the interpreter.
#pragma once

#include <Python.h>
#include <pthread.h>

#include <chrono>
#include <cstdlib>
#include <exception>
#include <thread>

namespace marble {

inline void KeepDaemons() {
  // A process that has not ended by then waits for this thread, as a pool does for its own.
  static constexpr std::chrono::seconds kKept{10};
  static const pthread_t ending = pthread_self();
  static const std::terminate_handler otherwise = std::get_terminate();
  std::set_terminate([] {
    const bool unwound = !Py_IsInitialized() && !pthread_equal(pthread_self(), ending) && std::current_exception() == nullptr;
    if (unwound) std::this_thread::sleep_for(kKept);
    otherwise();
    std::abort();
  });
}

}  // namespace marble
