// Linked into the programs of test_sanitized.py: now and then a thread stands still when it has given up a lock, as on a busy machine.
//
// What it has seen under the lock is old then. A sanitizer finds no such fault, since all is guarded; the programs' own checks do.

#include <pthread.h>

#include <chrono>
#include <random>
#include <thread>

extern "C" int __real_pthread_mutex_unlock(pthread_mutex_t* mutex);

extern "C" int __wrap_pthread_mutex_unlock(pthread_mutex_t* mutex) {
  constexpr unsigned kOneIn = 64, kLongestUs = 1000;
  thread_local std::minstd_rand chance(static_cast<unsigned>(std::chrono::steady_clock::now().time_since_epoch().count()));
  const int result = __real_pthread_mutex_unlock(mutex);
  if (chance() % kOneIn == 0) std::this_thread::sleep_for(std::chrono::microseconds(chance() % kLongestUs));
  return result;
}
