// Writes that come in lines, over one client's stream: each message has some for several groups that this node leads, which their groups write and
// send together.
//
// What is for one table of a group is a *line*: its writes are taken in order, or refused from one on. A line that has ended is never taken up again:
// its client writes what has no answer another way, under the same stamps.
//
// Ownership: a line is kept by this, and known to its group until it has ended. Groups outlive all streams.
// Thread safety: `Take` belongs to the thread that reads the stream, `TakeAnswers` to the one that answers; the bell is rung for that.
// Invariants:
//  1. Once a write of a line was not taken, or nobody knows whether it was, none after it is.
//  2. A line ends with one answer, after those to all that was taken and committed.
//  3. Who reads never waits for who answers, so that a client may write while it hears answers.
//  4. A line takes only what has the group, the table and the kind of its first write: rights were asked for these.
#pragma once

#include <algorithm>
#include <map>
#include <memory>
#include <mutex>
#include <optional>
#include <set>
#include <utility>
#include <vector>

#include "arrow/util/byte_size.h"
#include "net/replication/group_turns.hpp"
#include "net/replication/helper_thread.hpp"
#include "raft/line_order.hpp"
#include "raft/part_writes.hpp"

namespace marble {

// What is known of a table that somebody wants to write into.
struct OpenedLine {
  Replicator* group = nullptr;  // null: it is not to be written to here
  ClientTable table;
  uint64_t used_us = 0;  // when the session was last used, by the log's time
};
// A write that has something to decide: its group sleeps, say.
struct SlowWrite {
  PartWrite place;
  uint32_t kind;
  std::shared_ptr<RecordBatch> rows;
  uint64_t term;  // in which it may be written, since others before it are under way there; 0: in any
};
// Python's part; each takes its lock.
struct LineCallbacks {
  void* self;
  OpenedLine (*open)(void* self, const PartWrite& asked, uint32_t kind);
  // Returns soon, with the index of each, or `kRefused` or `kUnknown`.
  std::vector<uint64_t> (*write)(void* self, const std::vector<SlowWrite>& writes);
};
// One write, or delete: its rows, or the payload that they are encoded in.
struct LineWrite {
  PartWrite place;
  uint32_t kind;
  std::shared_ptr<RecordBatch> rows;
  std::shared_ptr<Buffer> payload;
};

class WriteLines {
 public:
  WriteLines(LineCallbacks callbacks, Bell* bell) : callbacks_(callbacks), bell_(bell) {}

  // Takes what one message brings, of `bytes` in all.
  void Take(const std::vector<LineWrite>& writes, int64_t bytes) {
    std::vector<Replicator*> groups;
    std::vector<std::shared_ptr<Line>> waiting;
    std::vector<SlowWrite> slow;
    std::vector<std::shared_ptr<Line>> taking;
    for (const auto& [write, kind, given, payload] : writes) {
      const auto line = Find(write, kind);
      if (line == nullptr) continue;
      taking.push_back(line);
      if (!line->order.Takes()) continue;
      if (line->group == nullptr || write.group != line->first.group || write.table != line->first.table || kind != line->kind) {
        Refuse(line.get());
        continue;
      }
      const auto rows = payload == nullptr ? Result<std::shared_ptr<RecordBatch>>(given) : DecodePayload(payload, line->table.table.given_schema());
      if (!rows.ok()) {
        Refuse(line.get());  // The other way tells what is wrong.
        continue;
      }
      const auto& part = *rows;
      if (line->order.MayGoQuickly() && TakeOne(line.get(), write, part)) {
        groups.push_back(line->group);
        continue;
      }
      const std::lock_guard lock(line->group->mutex_);
      if (line->client.lost) {
        bell_->Ring();
        continue;
      }
      line->order.GoesSlowly();
      waiting.push_back(line);
      slow.push_back({write, kind, part, line->client.owed.empty() ? 0 : line->client.term});
    }
    if (!groups.empty()) {
      const bool beside = bytes >= kBesideBytesMin;
      if (beside) {
        const std::lock_guard lock(mutex_);
        unsynced_.insert(groups.begin(), groups.end());
      }
      if (beside) disk_.Ask(bytes);
      GroupTurns::GoOn(groups);
      if (!beside) GroupTurns::Sync(groups);
    }
    if (!slow.empty()) WriteSlowly(waiting, slow);
    const std::lock_guard lock(mutex_);
    for (const auto& line : taking) line->taken_messages = line->messages;
  }

  // What can be told now. Returns whether anything is owed after that.
  bool TakeAnswers(std::vector<PartAnswer>* answers) {
    std::vector<std::pair<std::shared_ptr<Line>, uint64_t>> lines;
    {
      const std::lock_guard lock(mutex_);
      for (const auto& line : busy_) lines.emplace_back(line, line->taken_messages);
    }
    bool owes = false;
    for (const auto& [line, taken_messages] : lines) {
      std::optional<uint64_t> end = kRefused;
      if (line->group != nullptr) {
        const std::lock_guard lock(line->group->mutex_);
        line->order.Tell(line->group->TakeWritten(&line->client), [&](uint64_t index) { answers->push_back({line->number, index}); });
        end = line->order.End(!line->client.owed.empty(), line->client.lost);
        if (!end && (!line->client.owed.empty() || line->order.owes_slow())) {
          owes = true;
          continue;
        }
      }
      const bool ended = end.has_value();
      if (ended) {
        answers->push_back({line->number, *end});
        Leave(line.get());
      }
      const std::lock_guard lock(mutex_);
      if (ended) lines_.erase(line->number);
      // What was not taken whole before the look above may be owed by now.
      if (ended || line->messages == taken_messages) busy_.erase(line);
    }
    return owes;
  }
  // Nothing is taken or answered any more.
  void End() {
    const std::lock_guard lock(mutex_);
    ended_ = true;
    for (const auto& [number, line] : lines_) Leave(line.get());
  }
  // All that was taken is on the disk, or will be by others.
  void FinishWriting() { disk_.End(); }

 private:
  struct Line {
    uint64_t number;
    PartWrite first;
    uint32_t kind;
    Replicator* group;  // null: it is not to be written to here
    ClientTable table;  // the reader's alone; plain, if there is a group
    ClientStream client;  // guarded by the group
    LineOrder order;      // too, where it needs that
    // Guarded as `lines_`: how many messages had something for it, and how many of them were taken whole.
    uint64_t messages = 0, taken_messages = 0;
  };

  void SyncBeside() {
    std::vector<Replicator*> groups;
    {
      const std::lock_guard lock(mutex_);
      groups.assign(unsynced_.begin(), unsynced_.end());
      unsynced_.clear();
    }
    GroupTurns::Sync(groups);
  }

  static bool TakeOne(Line* line, const PartWrite& write, const std::shared_ptr<RecordBatch>& rows) {
    if (!line->group->TakeRows(line->table, &line->client, write.session, write.sequence, rows, /*waits=*/false)) return false;
    line->order.WentQuickly();
    return true;
  }

  // Each of `slow` is for the line in the same place.
  void WriteSlowly(const std::vector<std::shared_ptr<Line>>& lines, const std::vector<SlowWrite>& slow) {
    const auto indexes = callbacks_.write(callbacks_.self, slow);
    for (size_t i = 0; i < slow.size(); ++i) {
      Line* line = lines[i].get();
      OpenedLine anew;
      if (indexes[i] != kRefused) anew = callbacks_.open(callbacks_.self, slow[i].place, slow[i].kind);
      const std::lock_guard lock(line->group->mutex_);
      // Answers go by their order, and those to quick writes before this one may be lost.
      line->order.Written(line->client.lost ? kUnknown : indexes[i]);
      if (indexes[i] == kRefused) continue;
      line->client.lost |= anew.group != line->group;
      if (line->client.lost) continue;
      // What comes next is taken quickly again, if the group is awake.
      line->table = std::move(anew.table);
      line->client.term = line->table.term;
      line->client.sequence = std::max({line->client.sequence, slow[i].place.sequence, line->table.sequence});
      line->client.last_us = std::max(line->client.last_us, anew.used_us);
    }
    bell_->Ring();
  }

  void Refuse(Line* line) {
    line->order.Refuse();
    bell_->Ring();
  }

  // Null: it has ended.
  std::shared_ptr<Line> Find(const PartWrite& write, uint32_t kind) {
    {
      const std::lock_guard lock(mutex_);
      const auto found = lines_.find(write.line);
      if (found != lines_.end()) return Busy(found->second);
      if (write.begins == 0) return nullptr;
    }
    // Two for each new one, so that those that are of no use never outnumber the others for long.
    EndNextIfUseless();
    EndNextIfUseless();
    OpenedLine opened = callbacks_.open(callbacks_.self, write, kind);
    auto line = std::make_shared<Line>();
    line->number = write.line;
    line->first = write;
    line->kind = kind;
    line->group = opened.group;
    line->table = std::move(opened.table);
    line->client.bell = bell_;
    line->client.term = line->table.term;
    line->client.sequence = line->table.sequence;
    line->client.last_us = opened.used_us;
    const std::lock_guard lock(mutex_);
    if (ended_) return nullptr;  // Its group would know it for good.
    if (line->group != nullptr) {
      const std::lock_guard held(line->group->mutex_);
      line->group->clients_.push_back(&line->client);
    }
    lines_[line->number] = line;
    return Busy(line);
  }
  // Looks at the lines in turn. One whose table is dropped gets no further write, which would end it.
  void EndNextIfUseless() {
    std::unique_lock lock(mutex_);
    auto next = lines_.upper_bound(looked_at_);
    if (next == lines_.end()) next = lines_.begin();
    if (next == lines_.end()) return;
    const auto line = next->second;
    looked_at_ = line->number;
    if (busy_.contains(line)) return;
    lock.unlock();
    if (callbacks_.open(callbacks_.self, line->first, line->kind).group != nullptr) return;
    lock.lock();
    line->order.Refuse();
    busy_.insert(line);
    lock.unlock();
    bell_->Ring();
  }
  // Its holder has `mutex_`.
  const std::shared_ptr<Line>& Busy(const std::shared_ptr<Line>& line) {
    ++line->messages;
    busy_.insert(line);
    return line;
  }

  static void Leave(Line* line) {
    if (line->group != nullptr) line->group->Leave(&line->client);
  }

  const LineCallbacks callbacks_;
  Bell* const bell_;
  std::mutex mutex_;  // taken before a group's, never after it
  std::map<uint64_t, std::shared_ptr<Line>> lines_;
  std::set<std::shared_ptr<Line>> busy_;  // of these, which may have answers to come
  std::set<Replicator*> unsynced_;  // what `disk_` is to write
  uint64_t looked_at_ = 0;
  bool ended_ = false;
  HelperThread disk_{"marble-disk", [this] { SyncBeside(); }};
};

}  // namespace marble
