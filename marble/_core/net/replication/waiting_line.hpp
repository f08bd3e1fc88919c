// Threads of a node's process that each need a message to the peers, or a sync. These cost nearly the same for many as for one: so while many threads
// are ahead, those who come sleep in line, and the last one acts for all.
//
// Ownership: a `Place` is its thread's; others touch it only until it is taken. Thread safety: all of it. Who has Python's lock takes `mutex_` alone.
// Invariant: the line is taken when it is as long as the number of those ahead, when none of these is left, or when somebody has waited for too long.
#pragma once

#include <algorithm>
#include <atomic>
#include <memory>
#include <mutex>
#include <utility>
#include <vector>

#include "threads/callers.hpp"

namespace marble {

template <typename Wish>
class WaitingLine {
 public:
  // From `Join` to `Leave`.
  class Place : public Wish {
   public:
    // He is to wait for something else: those who are woken after him must not.
    void StandAside() {
      if (caller_ != nullptr) std::exchange(caller_, nullptr)->Leave();
    }

   private:
    friend WaitingLine;
    CallerRef caller_;     // null: he does not sleep
    bool called_ = false;  // He is woken to take the line.
    std::atomic<bool> taken_ = false;
  };

  // Those ahead take longer only if one of them hangs.
  static constexpr double kPatienceS = 0.2;

  // Returns when somebody has taken `me`. If that is this thread, it has called `take` with all places, and is to `Caller::Tell` those that are returned.
  template <typename Take>
  std::vector<CallerRef> Join(Place* me, double patience_s, Take take) {
    if (Queue(me, patience_s)) me->caller_->Wait();
    if (me->taken_) return {};
    const std::lock_guard taking(taking_);
    if (me->taken_) return {};
    std::vector<Place*> line;
    {
      const std::lock_guard lock(mutex_);
      line.swap(line_);
      ahead_ += line.size();
    }
    take(line);
    std::vector<CallerRef> asleep;
    for (Place* each : line) {
      if (each != me && each->caller_ != nullptr && !each->called_) asleep.push_back(each->caller_);
      each->taken_ = true;
    }
    return asleep;
  }

  // `me` has Python's lock again. He need not have joined.
  void Leave(Place* me) {
    me->StandAside();
    if (!me->taken_) return;
    std::unique_lock lock(mutex_);
    // Not as soon as the line is long enough: he may be back at once, and take it without a change of threads.
    if (--ahead_ > 0 && line_.size() <= ahead_ + 1) return;
    if (line_.empty() || line_.back()->caller_ == nullptr || std::exchange(line_.back()->called_, true)) return;
    const CallerRef last = line_.back()->caller_;
    lock.unlock();
    Caller::Tell({last});
  }

 private:
  // Whether `me` is to sleep.
  bool Queue(Place* me, double patience_s) {
    const std::lock_guard lock(mutex_);
    line_.push_back(me);
    if (line_.size() >= ahead_) return false;
    me->caller_ = std::make_shared<Caller>(waking_, std::min(patience_s, kPatienceS));
    return true;
  }

  const Waking waking_ = std::make_shared<Waking::element_type>(0);
  std::mutex taking_;  // Who gets it is either taken, or still in line.
  std::mutex mutex_;
  std::vector<Place*> line_;
  size_t ahead_ = 0;  // were taken, and have not left
};

}  // namespace marble
