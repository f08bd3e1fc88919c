// Threads that wait for answers. All who have one want Python's lock next, so few of them are awake at a time: the others would only sleep a second time.
//
// Ownership: a caller is shared by its thread and by who answers it. Thread safety: all of it; nobody makes a call of the system with the mutex.
// Invariant: a caller that has its answer is woken when all before it have left, or goes by itself when none of them has for a slice.
#pragma once

#include <pthread.h>
#include <sched.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <chrono>
#include <cstdint>
#include <deque>
#include <memory>
#include <mutex>
#include <utility>
#include <vector>

#include "threads/turn.hpp"

namespace marble {

class Caller;
using CallerRef = std::shared_ptr<Caller>;

// How many callers of one stream have their answers, and still wait for their turn. What others ask meanwhile may as well gather: these would only wait
// behind them.
using Waking = std::shared_ptr<std::atomic<int64_t>>;

class Caller {
 public:
  Caller(Waking waking, double patience_s) : waking_(std::move(waking)), patience_(patience_s) {}

  // These have their answers, which stand where they will look.
  static void Tell(const std::vector<CallerRef>& callers) {
    if (callers.empty()) return;
    Queue& queue = *callers.front()->queue_;
    std::unique_lock lock(queue.mutex);
    for (const CallerRef& caller : callers) {
      if (caller->left_) continue;
      ++*caller->waking_;
      caller->answered_ = true;
      queue.asleep.push_back(caller);
    }
    queue.Wake(&lock, kAwakeMax);
  }
  // The same of all in `callers`, which is emptied. `lock` guards it, and is given up meanwhile.
  static void Tell(std::vector<CallerRef>* callers, std::unique_lock<std::mutex>* lock) {
    if (callers->empty()) return;
    const auto answered = std::exchange(*callers, {});
    lock->unlock();
    Tell(answered);
    lock->lock();
  }

  bool answered() const { return answered_; }
  // Whether it has waited for as long as it wanted to, from the end of its first slice on.
  bool late() const { return counted_from_ != Clock::time_point{} && Clock::now() - counted_from_ >= patience_; }
  // The main thread for a moment: then it looks whether Python has a signal to handle, a Ctrl-C say. Comes without Python's lock.
  void Wait() {
    queue_->busy_cpu = kNoCpu;
    if (answered_) return;
    {
      // Now, since this thread leaves its processor to them.
      std::unique_lock lock(queue_->mutex);
      queue_->Wake(&lock, kAwakeMax);
    }
    do {
      turn_.Wait(0, kSlice.count());
    } while (turn_ == 0 && SleepsOn());
    if (answered_) LetPass();
  }
  // It waits no more, answered or not, and has Python's lock. Its stream is to look whether something may be sent then.
  void Leave() {
    std::unique_lock lock(queue_->mutex);
    left_ = true;
    if (answered_) --*waking_;
    if (woken_ == Clock::time_point{}) return;
    --queue_->awake;
    // A thread that computes keeps the lock for 5 ms each time that it gets it, which is between any two who come alone. To have waited behind other
    // callers is no sign of it: a crowd that was woken at once would stay one.
    const auto now = Clock::now();
    const auto since = std::max(woken_, std::exchange(queue_->left, now));
    queue_->Wake(&lock, now - since < kCrowded ? 1 : kCrowdMax);
  }

 private:
  using Clock = std::chrono::steady_clock;
  static constexpr size_t kAwakeMax = 3;  // One has the lock, one is next, and one gets up.
  // Who waits for Python's lock wakes every 5 ms. A thousand would fill two processors with that, and look like a thread that computes.
  static constexpr size_t kCrowdMax = 128;
  static constexpr int kNoCpu = -1;
  static constexpr auto kPassing = std::chrono::microseconds(15);
  static constexpr std::chrono::duration<double> kSlice{0.05};
  static constexpr auto kCrowded = std::chrono::milliseconds(2);

  struct Queue {
    std::mutex mutex;
    std::deque<CallerRef> asleep;
    size_t awake = 0;                    // They wake the next ones.
    Clock::time_point left;              // when the last of these had the lock
    std::atomic<int> busy_cpu = kNoCpu;  // where the last one went for the lock, unless he waits again: a hint

    void Wake(std::unique_lock<std::mutex>* lock, size_t most) {
      std::vector<CallerRef> next;
      for (; !asleep.empty() && awake < most; asleep.pop_front()) {
        if (asleep.front()->left_) continue;
        next.emplace_back(std::move(asleep.front()))->woken_ = Clock::now();
        ++awake;
      }
      lock->unlock();
      for (const CallerRef& caller : next) caller->turn_.Next();
    }
  };
  // A slice has ended. A thousand threads that went for Python's lock after each would leave no time for anything else.
  bool SleepsOn() {
    const auto now = Clock::now();
    if (counted_from_ == Clock::time_point{}) counted_from_ = now;
    if (late() || syscall(SYS_gettid) == getpid()) return false;
    const std::lock_guard lock(queue_->mutex);
    return !answered_ || now - queue_->left < kSlice;
  }
  // The one before may soon be back with his next call, and give the lock up. To wait for that costs less than to sleep and be woken.
  void LetPass() {
    const int here = sched_getcpu();
    const auto until = Clock::now() + kPassing;
    for (int cpu = kNoCpu; !queue_->busy_cpu.compare_exchange_strong(cpu, here); cpu = kNoCpu) {
      if (cpu == here || Clock::now() > until) return;
    }
  }
  // That of the module which makes a caller. It outlives threads that the end of the program does not wait for; a forked child has none of those in it.
  static Queue* Shared() {
    static Queue* queue = [] {
      pthread_atfork(nullptr, nullptr, [] { queue = new Queue; });
      return new Queue;
    }();
    return queue;
  }

  Queue* const queue_ = Shared();
  const Waking waking_;
  const std::chrono::duration<double> patience_;
  Clock::time_point counted_from_;
  Turn turn_;
  std::atomic<bool> answered_ = false;
  bool left_ = false;  // This and the next are guarded by the queue.
  Clock::time_point woken_;
};

// For a thread whose stream does not count who is waking.
inline CallerRef NewCaller(double timeout_s) {
  static const Waking waking = std::make_shared<Waking::element_type>(0);
  return std::make_shared<Caller>(waking, timeout_s);
}

}  // namespace marble
