// Wakes who answers several streams.
//
// Thread safety: one thread waits, any rings.
// Invariant: a wait that begins after a ring, or is under way, returns true; several rings may count as one.
#pragma once

#include <atomic>
#include <chrono>
#include <utility>
#include <vector>

#include "threads/turn.hpp"

namespace marble {

class Bell {
 public:
  // Whom this thread rings for is woken when this goes. For who rings with a lock, which the other would want first of all.
  class Later {
   public:
    Later() : outer_(std::exchange(later_, this)) {}
    Later(const Later&) = delete;
    ~Later() {
      later_ = outer_;
      for (const void* place : sleepers_) WakeAt(place);
    }

   private:
    friend Bell;
    Later* const outer_;
    std::vector<const void*> sleepers_;  // Their bells may be gone.
  };

  void Ring() {
    if (state_.exchange(kRung) != kAwaited) return;
    if (later_ == nullptr) return WakeAt(&state_);
    later_->sleepers_.push_back(&state_);
  }
  void Wait() {
    while (!WaitFor(std::chrono::hours(1))) continue;
  }
  // False: it was not rung for so long.
  bool WaitFor(std::chrono::milliseconds most) {
    const auto until = std::chrono::steady_clock::now() + most;
    int32_t quiet = kQuiet;
    state_.compare_exchange_strong(quiet, kAwaited);
    for (std::chrono::duration<double> left = most; state_ == kAwaited && left.count() > 0; left = until - std::chrono::steady_clock::now()) {
      SleepAt(&state_, kAwaited, left.count());
    }
    return state_.exchange(kQuiet) == kRung;
  }

 private:
  enum State : int32_t { kQuiet, kAwaited, kRung };
  static inline thread_local Later* later_ = nullptr;
  std::atomic<int32_t> state_ = kQuiet;
};

}  // namespace marble
