// The queue of Raft messages for one stream to a peer.
//
// The writer takes messages from the front, and they stay queued until it has written them. So after a broken stream it takes
// them again, unless they were superseded meanwhile.
// Thread safety: any thread puts and drops. One thread at a time is the writer.
// Invariants:
//  1. Messages leave in the order in which they were put.
//  2. Putting never waits. A put that exceeds a limit is refused as a whole, unless the queue had nothing else.
//  3. The queued appends of a group have one term, and none begins before the end of an earlier one.
//  4. An append is dropped only if the replicator knows that it must resend: it has gone back itself, or a put of that group was
//     refused, or the caller of `DropAll` tells it.
//  5. Rows are freed outside the mutex, because freeing a buffer of Python's takes the GIL.
#pragma once

#include <algorithm>
#include <chrono>
#include <condition_variable>
#include <deque>
#include <limits>
#include <mutex>
#include <span>
#include <unordered_map>
#include <unordered_set>
#include <utility>
#include <vector>

#include "node/packet.hpp"

namespace marble {

// Whether a follower accepts `next` whenever it has accepted `last` (Raft §5.3), and answers both alike.
inline bool ContinuesAppend(const PeerMessage& last, const PeerMessage& next) {
  const WireMessage &before = last.head, &after = next.head;
  const uint64_t end_term = last.rows == nullptr ? before.log_term : last.rows->term[last.rows->rows - 1];
  return after.term == before.term && after.log_index == before.log_index + last.row_count() && after.log_term == end_term &&
         after.context == before.context && after.reject_hint == before.reject_hint && after.flags == before.flags;
}

// Merges consecutive appends of a group into the first, so that the follower steps and acknowledges once.
inline Result<std::vector<PeerMessage>> MergeAppends(std::span<const PeerMessage> messages) {
  // Merging copies. Above this size the copy costs more than a message.
  constexpr int64_t kMergedBytesMax = 1 << 20;
  struct Run {
    size_t position;  // In `merged`.
    const PeerMessage* last;
    int64_t bytes;
  };
  std::vector<PeerMessage> merged;
  std::unordered_map<uint32_t, Run> runs;                 // The latest of each group.
  std::unordered_map<size_t, std::vector<Entries>> parts;  // By position, where several messages have rows.
  for (const auto& message : messages) {
    const uint32_t group = message.head.group;
    const auto found = message.is_append() ? runs.find(group) : runs.end();
    if (found == runs.end() || !ContinuesAppend(*found->second.last, message) || found->second.bytes + message.bytes() > kMergedBytesMax) {
      if (message.is_append()) runs[group] = {merged.size(), &message, message.bytes()};
      merged.push_back(message);
      continue;
    }
    Run& run = found->second;
    PeerMessage& first = merged[run.position];
    if (message.head.commit > first.head.commit) first.head.commit = message.head.commit;
    if (first.rows == nullptr) {
      first.rows = message.rows;
    } else if (message.rows != nullptr) {
      parts.try_emplace(run.position, 1, *first.rows).first->second.push_back(*message.rows);
    }
    run.last = &message;
    run.bytes += message.bytes();
  }
  for (const auto& [position, rows] : parts) {
    ARROW_ASSIGN_OR_RAISE(merged[position].rows, JoinEntries(rows));
  }
  return merged;
}

struct QueueLimits {
  int64_t bytes_max = std::numeric_limits<int64_t>::max();
  size_t messages_max = std::numeric_limits<size_t>::max();
  // For so long after an append was written, its repetition goes without the entries. A leader repeats its probe after each
  // heartbeat response, and on a slow link it would send nothing else.
  double in_flight_s = 0;
};

class PeerQueue {
 public:
  explicit PeerQueue(QueueLimits limits = {}) : limits_(limits) {}

  // False if the messages were refused. Then the queued appends of their groups are dropped too: the replicator resends them.
  bool Put(std::span<const PeerMessage> messages, double now) {
    Garbage garbage;
    std::unique_lock lock(mutex_);
    if (!open_) {
      dropped_ += messages.size();
      return false;
    }
    const uint64_t first = next_number_;
    for (const auto& message : messages) Push(message, now, &garbage);
    const bool joins_others = next_number_ > first && items_.front().number < first;
    if (joins_others && (items_.size() > limits_.messages_max || bytes_ > limits_.bytes_max)) {
      std::unordered_set<uint32_t> groups;
      for (const auto& message : messages) {
        if (message.is_append()) groups.insert(GroupOf(message));
      }
      Drop([&](const Item& item) { return item.number >= first || (item.message.is_append() && groups.contains(GroupOf(item.message))); },
           &garbage);
      return false;
    }
    lock.unlock();
    changed_.notify_one();
    return true;
  }

  // Returns how many messages were queued.
  size_t DropAll() {
    Garbage garbage;
    const std::lock_guard lock(mutex_);
    Drop([](const Item&) { return true; }, &garbage);
    return garbage.size();
  }
  // A new stream begins, on which nothing is in flight.
  void Open() {
    const std::lock_guard lock(mutex_);
    open_ = !stopped_;
    for (auto& [group, appends] : groups_) appends.written = {};
  }
  // Refuses puts until `Open`; if `for_good`, after that too.
  void Close(bool for_good) {
    const std::lock_guard lock(mutex_);
    open_ = false;
    stopped_ |= for_good;
  }
  // Ends the writer's current or next `Wait`.
  void Wake() {
    const std::lock_guard lock(mutex_);
    woken_ = true;
    changed_.notify_one();
  }

  bool empty() const { return bytes() == 0; }
  int64_t bytes() const {
    const std::lock_guard lock(mutex_);
    return bytes_;
  }
  // The messages that were refused or dropped since the last call.
  size_t TakeDropped() {
    const std::lock_guard lock(mutex_);
    return std::exchange(dropped_, 0);
  }

  // The rest is for the writer.

  void Wait(double timeout_s) {
    std::unique_lock lock(mutex_);
    changed_.wait_for(lock, std::chrono::duration<double>(timeout_s), [&] { return woken_ || !items_.empty(); });
    woken_ = false;
  }
  // Takes the first messages. False if there are none.
  bool Take() {
    // Little is taken at once, because the rest can still be superseded.
    constexpr int64_t kTakenBytesMax = 2 << 20;
    taken_.clear();
    taken_bytes_ = 0;
    const std::lock_guard lock(mutex_);
    for (const auto& [message, number] : items_) {
      if (taken_.size() == kPacketMessagesMax || taken_bytes_ >= kTakenBytesMax) break;
      taken_.push_back(message);
      taken_bytes_ += message.bytes();
      taken_end_ = number + 1;
    }
    return !taken_.empty();
  }
  const std::vector<PeerMessage>& taken() const { return taken_; }
  int64_t taken_bytes() const { return taken_bytes_; }
  Result<std::vector<PeerPacket>> Packets(const Route& route, int64_t batch_bytes_min) const {
    if (taken_.size() < 2) return EncodePackets(route, taken_, batch_bytes_min);
    ARROW_ASSIGN_OR_RAISE(const auto merged, MergeAppends(taken_));
    return EncodePackets(route, merged, batch_bytes_min);
  }
  // The taken messages were written, and leave the queue.
  void Written(double now) {
    const auto garbage = std::exchange(taken_, {});
    taken_bytes_ = 0;
    const std::lock_guard lock(mutex_);
    for (; !items_.empty() && items_.front().number < taken_end_; items_.pop_front()) {
      const auto& [message, number] = items_.front();
      bytes_ -= message.bytes();
      if (!message.is_append() || message.rows == nullptr) continue;
      GroupAppends& appends = groups_[GroupOf(message)];
      appends.written = RangeOf(message);
      appends.written_at = now;
    }
  }
  // The taken messages will not be written. Those that are still queued can be taken again.
  void Release() {
    taken_.clear();
    taken_bytes_ = 0;
    const std::lock_guard lock(mutex_);
    taken_end_ = 0;
  }

 private:
  using Garbage = std::vector<EntriesRef>;
  struct Item {
    PeerMessage message;
    uint64_t number;  // Ascending, from 1.
  };
  // The entries [first, end) as the leader of `term` sends them.
  struct AppendRange {
    uint64_t term = 0, first = 0, end = 0;
    bool operator==(const AppendRange&) const = default;
  };
  struct GroupAppends {
    AppendRange last, written;  // The last that was put, and the last with entries that was written.
    uint64_t last_number = 0;   // 0 if it was dropped.
    double written_at = 0;
  };

  static uint32_t GroupOf(const PeerMessage& message) { return message.head.group; }
  static AppendRange RangeOf(const PeerMessage& append) {
    return {append.head.term, append.head.log_index + 1, append.head.log_index + 1 + append.row_count()};
  }

  // `message` shares its rows with the caller's, so they are not freed here.
  void Push(PeerMessage message, double now, Garbage* garbage) {
    if (message.is_append()) {
      const uint32_t group = GroupOf(message);
      GroupAppends& appends = groups_[group];
      const AppendRange range = RangeOf(message);
      const bool queued = !items_.empty() && appends.last_number >= items_.front().number;
      if (queued && message.rows != nullptr && range == appends.last) return;
      if (queued && (range.term != appends.last.term || range.first < appends.last.end)) {
        Drop([&](const Item& item) { return item.message.is_append() && GroupOf(item.message) == group; }, garbage);
      }
      if (range == appends.written && now - appends.written_at < limits_.in_flight_s) message.rows = nullptr;
      appends.last = RangeOf(message);
      appends.last_number = next_number_;
    }
    bytes_ += message.bytes();
    items_.push_back({std::move(message), next_number_++});
  }

  // `drops` selects all appends of a group or none.
  template <typename Predicate>
  void Drop(Predicate drops, Garbage* garbage) {
    std::deque<Item> kept;
    for (Item& item : items_) {
      if (!drops(item)) {
        kept.push_back(std::move(item));
        continue;
      }
      if (item.message.is_append()) groups_[GroupOf(item.message)].last_number = 0;
      bytes_ -= item.message.bytes();
      if (item.number >= taken_end_) ++dropped_;  // The writer may be writing the others.
      garbage->push_back(std::move(item.message.rows));
    }
    items_.swap(kept);
  }

  const QueueLimits limits_;
  mutable std::mutex mutex_;
  std::condition_variable changed_;
  std::deque<Item> items_;
  std::unordered_map<uint32_t, GroupAppends> groups_;
  int64_t bytes_ = 0;
  size_t dropped_ = 0;
  uint64_t next_number_ = 1, taken_end_ = 0;
  bool open_ = true, stopped_ = false, woken_ = false;

  std::vector<PeerMessage> taken_;  // The writer's, without the mutex.
  int64_t taken_bytes_ = 0;
};

}  // namespace marble
