// Threads of a node's process that write into one group, and wait for it. An entry, a message and a sync cost nearly the same, however many rows are in
// them: so while many writers are ahead, those who come sleep in line, and the last one appends for all.
//
// Ownership: a `Writer` is its thread's; others touch it only until it is `taken`. Thread safety: all of it. Who has Python's lock takes `mutex_` alone.
// Invariants:
//  1. The line is appended when it is as long as the number of those ahead, when none of these is left, or when somebody in it has waited for too long.
//  2. Whoever appends, each writer sees to the end of his own write. Mostly it has ended when he wakes.
//  3. Writes share an entry only if applying it cannot fail, and no two of them have a key in common (awaited_keys.hpp).
#pragma once

#include <algorithm>
#include <atomic>
#include <chrono>
#include <memory>
#include <mutex>
#include <span>
#include <utility>
#include <vector>

#include "../runtime/callers.hpp"
#include "awaited_keys.hpp"
#include "group_turns.hpp"
#include "joined_columns.hpp"

namespace marble {

class OwnWriters {
 public:
  // What one call of `Write` needs until `Leave`.
  class Writer {
    friend OwnWriters;
    OwnChanges changes;
    int64_t bytes = 0;
    LocalWrite write;
    CallerRef caller;     // null: he does not sleep
    bool called = false;  // He is woken to append the line.
    std::atomic<bool> taken = false;
  };

  // As `GroupTurns::Write`, of one entry. All calls have the same group and `entry_bytes_max`.
  LocalWrite Write(Writer* me, OwnChanges changes, int64_t entry_bytes_max) {
    for (const PlainChange& part : changes.parts) me->bytes += BytesOf(*part.rows);
    if (me->bytes > kSmallBytesMax) return GroupTurns::Write({std::move(changes)}, entry_bytes_max)[0];
    const auto came = std::chrono::steady_clock::now();
    Replicator* const group = changes.group;
    me->changes = std::move(changes);
    if (Queue(me)) me->caller->Wait();
    const std::vector<CallerRef> others = AppendLine(me, entry_bytes_max);
    if (me->write.index != 0 && !group->EndHere(&me->write, came)) {
      if (me->caller != nullptr) std::exchange(me->caller, nullptr)->Leave();  // Those behind him are not to wait for the disk, too.
      GroupTurns::Commit({{group, &me->write}}, came);
    }
    Caller::Tell(others);
    return me->write;
  }

  // `me` has Python's lock again.
  void Leave(Writer* me) {
    if (me->caller != nullptr) me->caller->Leave();
    if (!me->taken) return;
    std::unique_lock lock(mutex_);
    // Not as soon as the line is long enough: he may be back at once, and append it without a change of threads.
    if (--ahead_ > 0 && line_.size() <= ahead_ + 1) return;
    if (line_.empty() || line_.back()->caller == nullptr || std::exchange(line_.back()->called, true)) return;
    const CallerRef last = line_.back()->caller;
    lock.unlock();
    Caller::Tell({last});
  }

 private:
  static constexpr int64_t kSmallBytesMax = 64 << 10;  // A larger write would hold the others up.
  static constexpr int64_t kSharedBytesMax = 1 << 20;
  static constexpr double kPatienceS = 0.2;  // Those ahead take longer only if one of them is at a disk that hangs.

  // Whether `me` is to sleep.
  bool Queue(Writer* me) {
    const std::lock_guard lock(mutex_);
    line_.push_back(me);
    if (line_.size() >= ahead_) return false;
    me->caller = std::make_shared<Caller>(waking_, kPatienceS);
    return true;
  }

  // Unless somebody else has taken `me` with it. Returns who is to be told.
  std::vector<CallerRef> AppendLine(Writer* me, int64_t entry_bytes_max) {
    if (me->taken) return {};
    const std::lock_guard appending(appending_);
    if (me->taken) return {};
    std::vector<Writer*> line;
    {
      const std::lock_guard lock(mutex_);
      line.swap(line_);
      ahead_ += line.size();
    }
    // Table by table, and his own write last: when that is committed, all are.
    const auto place = [me](const Writer* each) { return std::tuple(TableOf(*each) == TableOf(*me), TableOf(*each), each == me); };
    std::ranges::sort(line, {}, place);
    for (std::span rest(line); !rest.empty();) {
      const size_t count = CountSharing(rest, std::min(kSharedBytesMax, entry_bytes_max / 2));
      AppendEntry(rest.first(count), entry_bytes_max);
      rest = rest.subspan(count);
    }
    std::vector<CallerRef> others;
    for (Writer* each : line) {
      if (each != me && each->caller != nullptr && !each->called) others.push_back(each->caller);
      each->taken = true;
    }
    return others;
  }

  // Its id, and whether rows are written or deleted. Of a transaction nothing.
  static std::pair<uint32_t, uint8_t> TableOf(const Writer& writer) {
    const auto& parts = writer.changes.parts;
    return parts.size() == 1 ? std::pair(parts[0].table->id, parts[0].table->kind) : std::pair<uint32_t, uint8_t>();
  }

  // How many of `writers`, from the first on, go into one entry.
  static size_t CountSharing(std::span<Writer*> writers, int64_t bytes_max) {
    if (writers.size() == 1 || TableOf(*writers[0]) != TableOf(*writers[1])) return 1;
    AwaitedKeys keys;
    int64_t rows = 0, bytes = 0;
    const auto joins = [&](const Writer* each) {
      if (each->changes.parts.size() != 1 || TableOf(*each) != TableOf(*writers[0])) return false;
      const auto& [table, given] = each->changes.parts[0];
      rows += given->num_rows();
      bytes += each->bytes;
      if (table->former != nullptr || rows > table->certain_rows_max || bytes > bytes_max) return false;
      const auto aligned = AlignedBatch(given);
      return aligned.ok() && *aligned == given && table->Fits(*given) && keys.Admit(*table->codec, *given, /*awaited=*/true);
    };
    return std::max<size_t>(1, static_cast<size_t>(std::ranges::find_if_not(writers, joins) - writers.begin()));
  }

  // What is not appended keeps index 0, and goes another way.
  static void AppendEntry(std::span<Writer*> writers, int64_t entry_bytes_max) {
    OwnChanges changes = writers[0]->changes;
    std::vector<LocalWrite*> writes;
    for (Writer* each : writers) writes.push_back(&each->write);
    if (writers.size() > 1) {
      arrow::RecordBatchVector rows;
      int64_t bytes = 0;
      for (const Writer* each : writers) {
        rows.push_back(each->changes.parts[0].rows);
        bytes += each->bytes;
        changes.known_at = std::min(changes.known_at, each->changes.known_at);
      }
      if (!CopyBatches(rows, PoolForMessage(bytes)).Value(&changes.parts[0].rows).ok()) return;
    }
    changes.group->AppendHere(std::move(changes.parts), entry_bytes_max, changes.known_at, writes);
  }

  const Waking waking_ = std::make_shared<Waking::element_type>(0);
  std::mutex appending_;  // Who has had it finds his write appended, or still in line.
  std::mutex mutex_;
  std::vector<Writer*> line_;
  size_t ahead_ = 0;  // were taken out of the line, and have not left
};

}  // namespace marble
