// Wakes the thread of a queue of actions, also for who has not got Python's lock: he leaves a number in the place of an action.
//
// Thread safety: one thread waits and takes, any may ring. Without a number that takes no lock, which a forked child may lack.
// Invariant: a ring after `Listen` ends the next `Wait`.
#pragma once

#include <atomic>
#include <cstdint>
#include <mutex>
#include <utility>
#include <vector>

#include "threads/turn.hpp"

namespace marble {

class Doorbell {
 public:
  void Ring() {
    if (listens_.exchange(false)) turn_.Next();
  }
  void Ring(uint32_t number) {
    {
      const std::lock_guard lock(mutex_);
      numbers_.push_back(number);
    }
    Ring();
  }
  std::vector<uint32_t> TakeNumbers() {
    const std::lock_guard lock(mutex_);
    return std::exchange(numbers_, {});
  }
  // Before the last look whether anything is there.
  void Listen() {
    heard_ = turn_;
    listens_ = true;
  }
  // May end early.
  void Wait(double seconds) {
    turn_.Wait(heard_, seconds);
    listens_ = false;
  }

 private:
  Turn turn_;
  int32_t heard_ = 0;
  std::atomic<bool> listens_ = false;
  std::mutex mutex_;
  std::vector<uint32_t> numbers_;
};

}  // namespace marble
