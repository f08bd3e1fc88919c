// When the interpreter has ended, CPython before 3.14 ends each daemon thread that wants its lock by unwinding it. pyarrow wants that lock in destructors,
// which nothing may unwind: a program that has done all its work would abort. Here such a thread stays where it is, as later versions of CPython have it.
//
// Thread safety: `KeepDaemons` belongs to the thread that ends the interpreter.
#pragma once

#include <Python.h>
#include <pthread.h>
#include <unistd.h>

#include <cstdlib>
#include <exception>

namespace marble {

inline void KeepDaemons() {
  static const pthread_t ending = pthread_self();
  static const std::terminate_handler otherwise = std::get_terminate();
  std::set_terminate([] {
    const bool unwound = !Py_IsInitialized() && !pthread_equal(pthread_self(), ending) && std::current_exception() == nullptr;
    while (unwound) pause();
    otherwise();
    std::abort();
  });
}

}  // namespace marble
