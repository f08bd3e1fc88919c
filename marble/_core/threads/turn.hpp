// A number that one thread waits for. It takes no lock when that changes, and a signal ends its waiting.
#pragma once

#include <linux/futex.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <atomic>
#include <cmath>
#include <cstdint>
#include <ctime>

namespace marble {

// For `slice_s` at most, while the number is what it `was`. It may end for no reason.
inline void SleepAt(const std::atomic<int32_t>* number, int32_t was, double slice_s) {
  const timespec slice{static_cast<time_t>(slice_s), static_cast<long>((slice_s - std::floor(slice_s)) * 1e9)};
  syscall(SYS_futex, number, FUTEX_WAIT_PRIVATE, was, &slice, nullptr, 0);
}
// Nothing is read there, so the number need not exist any more.
inline void WakeAt(const void* number) { syscall(SYS_futex, number, FUTEX_WAKE_PRIVATE, 1, nullptr, nullptr, 0); }

class Turn {
 public:
  // Waits for `slice_s` at most, while it is what it `was`.
  void Wait(int32_t was, double slice_s) {
    if (value_ == was) SleepAt(&value_, was, slice_s);
  }
  void Next() {
    ++value_;
    WakeAt(&value_);
  }
  operator int32_t() const { return value_; }

 private:
  std::atomic<int32_t> value_ = 0;
};
static_assert(sizeof(std::atomic<int32_t>) == sizeof(int32_t));

}  // namespace marble
