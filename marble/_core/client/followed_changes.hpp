// Changes of tables that come without being asked for one by one, for who follows them at a node. The other end is marble/_core/net/replication/followed_tables.hpp.
//
// Ownership: what has come is kept here until it is taken, up to what the node gives without hearing that something was.
// Thread safety: one thread takes, another one adds, and any may end it.
#pragma once

#include <algorithm>
#include <chrono>
#include <cstdint>
#include <memory>
#include <mutex>
#include <utility>
#include <vector>

#include "arrow/buffer.h"
#include "threads/callers.hpp"
#include "net/calls.hpp"

namespace marble {

class Followed {
 public:
  // kEnded: what comes behind `index` is to be asked for in another way.
  enum State { kNothing, kEntries, kEnded };
  struct News {
    State state = kNothing;
    uint64_t index = 0;  // up to here there is nothing else
    std::vector<std::shared_ptr<arrow::Buffer>> entries = {};
  };

  explicit Followed(uint64_t since) : index_(since) {}

  uint64_t number = 0;  // of the call

  // Returns whether its taker rests, and is to be called now.
  bool Add(const CallAnswer& answer, std::shared_ptr<arrow::Buffer> entries) {
    bool calls = false;
    {
      const std::lock_guard lock(mutex_);
      const bool news = answer.outcome != kQuiet || (answer.index > index_ && Clock::now() >= moves_at_);
      calls = news && std::exchange(rests_, false);
      const bool begins = answer.outcome == kQuiet || answer.outcome == kDone;
      // That nothing happens is no reason to wake anybody.
      if (answer.outcome == kQuiet && begun_) {
        quiet_ = answer.index;
        return calls;
      }
      begun_ = begun_ || begins;
      if (answer.outcome == kDone) {
        found_.state = kEntries;
        found_.index = answer.index;
        found_.entries.push_back(std::move(entries));
      } else if (answer.outcome == kQuiet) {
        quiet_ = answer.index;
      } else {
        ended_ = true;
      }
    }
    turn_.Next();
    return calls;
  }
  void End() {
    {
      const std::lock_guard lock(mutex_);
      ended_ = true;
    }
    turn_.Next();
  }

  // Whether the node lets it wait there, as far as it has said anything within `slice_s`.
  bool Begins(double slice_s) {
    if (const int32_t was = turn_; was == 0) turn_.Wait(was, slice_s);
    const std::lock_guard lock(mutex_);
    return begun_;
  }
  // No thread waits for it from now on, until `Add` says otherwise or it ends: for `quiet_s` not of a position alone. False: there is something to take.
  bool Rest(double quiet_s) {
    const std::lock_guard lock(mutex_);
    moves_at_ = Clock::now() + std::chrono::duration_cast<Clock::duration>(std::chrono::duration<double>(quiet_s));
    return rests_ = found_.entries.empty() && !ended_;
  }
  News Take(double slice_s) {
    for (const bool waits : {slice_s > 0, false}) {
      const int32_t was = turn_;
      {
        const std::lock_guard lock(mutex_);
        if (!found_.entries.empty()) {
          index_ = found_.index;
          for (const auto& each : found_.entries) taken_ += static_cast<uint64_t>(each->size());
          return std::exchange(found_, {});
        }
        // What has not come here before the end is asked for again.
        index_ = std::max(index_, quiet_);
        if (ended_) return {kEnded, index_};
      }
      if (waits) turn_.Wait(was, slice_s);
    }
    return {kNothing, index_};
  }
  // How many bytes were taken in all, if the node is to hear of it now; else 0.
  uint64_t OwedWord() {
    if (taken_ - told_ < kFollowAheadMax / 2) return 0;
    return told_ = taken_;
  }

 private:
  using Clock = std::chrono::steady_clock;

  Turn turn_;
  std::mutex mutex_;
  News found_;  // All is taken at once: a slow taker would fall behind with one message at a time.
  uint64_t index_, quiet_ = 0;
  uint64_t taken_ = 0, told_ = 0;  // bytes: the taker's alone
  Clock::time_point moves_at_;
  bool begun_ = false, ended_ = false, rests_ = false;
};
using FollowedRef = std::shared_ptr<Followed>;

}  // namespace marble
