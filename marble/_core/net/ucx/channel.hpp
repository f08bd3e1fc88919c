// The frames of one call that have come, and how much of its own the other end has taken: what threads of a call and of UCX share.
//
// Thread safety: all of it.
// Invariants:
//  1. Frames are given out in the order of their numbers, whatever order they come in, and none twice.
//  2. `kWindow` bytes and one frame wait here at most: who sends more is not one of ours, and the channel ends.
//  3. After `End` nobody waits.
#pragma once

#include <algorithm>
#include <chrono>
#include <condition_variable>
#include <cstddef>
#include <cstdint>
#include <deque>
#include <memory>
#include <mutex>
#include <string>
#include <utility>

#include "net/sockets/message_link.hpp"

namespace marble {

class UcxChannel {
 public:
  using Clock = std::chrono::steady_clock;
  static constexpr Clock::time_point kNever = Clock::time_point::max();
  static constexpr uint64_t kWindow = 4 << 20;

  struct Frame {
    std::shared_ptr<arrow::Buffer> body;  // null if it was too large
    uint8_t kind = 0;
    bool whole = false;
    size_t bytes = 0;
  };
  // What a frame counts in the window.
  static uint64_t CostOf(size_t bytes) { return bytes + 256; }

  explicit UcxChannel(int64_t bytes_max) : bytes_max_(bytes_max) {}

  // -- for who hears the other end, and keeps this alive meanwhile --------------------------------------------------------------

  // Where frame `number` is to go. Null: it is not wanted.
  std::shared_ptr<arrow::Buffer> Expect(uint64_t number, uint8_t kind, size_t bytes, size_t front) {
    const std::lock_guard lock(mutex_);
    if (ended_ || number < first_) return nullptr;
    const bool fits = bytes <= static_cast<uint64_t>(bytes_max_);
    if (number - first_ > kWindow / CostOf(0) || (fits && came_ - given_ > kWindow + CostOf(static_cast<size_t>(bytes_max_)))) {
      EndLocked("the other end sends more than it may");
      return nullptr;
    }
    if (frames_.size() <= number - first_) frames_.resize(number - first_ + 1);
    Frame& frame = frames_[number - first_];
    if (frame.body != nullptr || frame.whole) return nullptr;
    came_ += CostOf(bytes);
    frame.kind = kind;
    frame.bytes = bytes;
    if (!fits) {
      frame.whole = true;  // Whoever comes to it says so.
      arrived_.notify_all();
      return nullptr;
    }
    auto made = AllocateFrame(bytes, front);
    if (!made.ok()) {
      EndLocked(made.status().message());
      return nullptr;
    }
    return frame.body = std::move(*made);
  }
  void Arrived(uint64_t number) {
    {
      const std::lock_guard lock(mutex_);
      if (number < first_ || number - first_ >= frames_.size()) return;
      frames_[number - first_].whole = true;
      if (number != first_) return;
    }
    arrived_.notify_all();
  }
  // The other end has taken so much of all that was sent.
  void Taken(uint64_t total) {
    const std::lock_guard lock(mutex_);
    taken_ = std::max(taken_, total);
    room_.notify_all();
  }
  // The other end has heard of this one.
  void Greet() {
    const std::lock_guard lock(mutex_);
    greeted_ = true;
    arrived_.notify_all();
  }
  void End(const std::string& why) {
    const std::lock_guard lock(mutex_);
    EndLocked(why);
  }

  // -- for the call ------------------------------------------------------------------------------------------------------------

  // False: there is none in time, or at all.
  bool Next(Frame* frame, Clock::time_point end) {
    std::unique_lock lock(mutex_);
    if (!Wait(&arrived_, &lock, end, [this] { return ready() || ended_; }) || !ready()) return false;
    *frame = std::move(frames_.front());
    frames_.pop_front();
    ++first_;
    given_ += CostOf(frame->bytes);
    return true;
  }
  bool HasInput() const {
    const std::lock_guard lock(mutex_);
    return ready() || ended_;
  }
  // What `Next` has given out, if the other end should hear of it now; else 0.
  uint64_t Report() {
    const std::lock_guard lock(mutex_);
    if (given_ - reported_ < kWindow / 4) return 0;
    return reported_ = given_;
  }
  // Waits until a frame may leave after `sent` bytes. False: not in time, or never.
  bool AwaitRoom(uint64_t sent, Clock::time_point end) {
    std::unique_lock lock(mutex_);
    return Wait(&room_, &lock, end, [&] { return sent - taken_ <= kWindow / 2 || ended_; }) && !ended_;
  }
  bool AwaitGreeting(Clock::time_point end) {
    std::unique_lock lock(mutex_);
    return Wait(&arrived_, &lock, end, [this] { return greeted_ || ended_; }) && greeted_;
  }
  // About the frame that this end sends: it is about to leave; it has, and whether well; waits for that. False: not in time, or the channel
  // has ended and it was not to wait `despite` that.
  void Leaves() {
    const std::lock_guard lock(mutex_);
    left_ = left_well_ = false;
  }
  void Left(bool well) {
    {
      const std::lock_guard lock(mutex_);
      left_ = true;
      left_well_ = well;
    }
    room_.notify_all();
  }
  bool AwaitLeft(Clock::time_point end, bool despite) {
    std::unique_lock lock(mutex_);
    return Wait(&room_, &lock, end, [&] { return left_ || (ended_ && !despite); }) && left_;
  }
  bool left_well() const {
    const std::lock_guard lock(mutex_);
    return left_well_;
  }
  bool ended() const {
    const std::lock_guard lock(mutex_);
    return ended_;
  }
  std::string why() const {
    const std::lock_guard lock(mutex_);
    return why_;
  }

 private:
  bool ready() const { return !frames_.empty() && frames_.front().whole; }
  void EndLocked(const std::string& why) {
    if (why_.empty()) why_ = why;
    ended_ = true;
    arrived_.notify_all();
    room_.notify_all();
  }
  template <typename Done>
  static bool Wait(std::condition_variable* changed, std::unique_lock<std::mutex>* lock, Clock::time_point end, Done done) {
    if (end != kNever) return changed->wait_until(*lock, end, done);
    changed->wait(*lock, done);
    return true;
  }

  const int64_t bytes_max_;
  mutable std::mutex mutex_;  // guards all below
  std::condition_variable arrived_, room_;
  std::deque<Frame> frames_;  // from number `first_` on
  uint64_t first_ = 0, came_ = 0, given_ = 0, reported_ = 0, taken_ = 0;
  bool greeted_ = false, ended_ = false, left_ = true, left_well_ = false;
  std::string why_;
};

}  // namespace marble
