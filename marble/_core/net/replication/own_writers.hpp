// Threads of a node's process that write into one group, and wait for it: one appends for all who are in line.
//
// Thread safety: all of it.
// Invariants:
//  1. Whoever appends, each writer sees to the end of his own write. Mostly it has ended when he wakes.
//  2. Writes share an entry only if applying it cannot fail, and no two of them have a key in common (entry_keys.hpp).
#pragma once

#include <algorithm>
#include <chrono>
#include <span>
#include <tuple>
#include <utility>
#include <vector>

#include "rows/entry_keys.hpp"
#include "net/replication/group_turns.hpp"
#include "rows/joined_columns.hpp"
#include "net/replication/waiting_line.hpp"

namespace marble {

struct OwnWrite {
  OwnChanges changes;
  int64_t bytes = 0;
  LocalWrite write;
};

class OwnWriters : public WaitingLine<OwnWrite> {
 public:
  // As `GroupTurns::Write`, of one entry. All calls have the same group and `entry_bytes_max`. `Leave` follows.
  LocalWrite Write(Place* me, OwnChanges changes, int64_t entry_bytes_max) {
    for (const PlainChange& part : changes.parts) me->bytes += BytesOfBuffers(*part.rows);
    if (me->bytes > kSharingBytesMax) return GroupTurns::Write({std::move(changes)}, entry_bytes_max)[0];
    const auto came = std::chrono::steady_clock::now();
    Replicator* const group = changes.group;
    me->changes = std::move(changes);
    const auto asleep = Join(me, kPatienceS, [&](std::vector<Place*>& line) { AppendAll(line, me, entry_bytes_max); });
    if (me->write.index != 0 && !group->EndHere(&me->write, came)) {
      me->StandAside();
      GroupTurns::Commit({{group, &me->write}}, came);
    }
    Caller::Tell(asleep);
    return me->write;
  }

 private:
  // Table by table, and the write of `me` last: when that is committed, all are.
  static void AppendAll(std::span<Place*> line, const Place* me, int64_t entry_bytes_max) {
    std::ranges::sort(line, {}, [me](const Place* each) { return std::tuple(TableOf(*each) == TableOf(*me), TableOf(*each), each == me); });
    while (!line.empty()) {
      const size_t count = CountSharing(line, std::min(kSharedBytesMax, entry_bytes_max / 2));
      AppendEntry(line.first(count), entry_bytes_max);
      line = line.subspan(count);
    }
  }

  // Its id, and whether rows are written or deleted. Of a transaction nothing.
  static std::pair<uint32_t, uint8_t> TableOf(const Place& writer) {
    const auto& parts = writer.changes.parts;
    return parts.size() == 1 ? std::pair(parts[0].table->id, parts[0].table->kind) : std::pair<uint32_t, uint8_t>();
  }

  // How many of `writers`, from the first on, go into one entry.
  static size_t CountSharing(std::span<Place*> writers, int64_t bytes_max) {
    if (writers.size() == 1 || TableOf(*writers[0]) != TableOf(*writers[1])) return 1;
    EntryKeys keys;
    int64_t rows = 0, bytes = 0;
    const auto joins = [&](const Place* each) {
      if (each->changes.parts.size() != 1 || TableOf(*each) != TableOf(*writers[0])) return false;
      const auto& [table, given] = each->changes.parts[0];
      rows += given->num_rows();
      bytes += each->bytes;
      if (table->former != nullptr || rows > table->certain_rows_max || bytes > bytes_max) return false;
      const auto aligned = AlignedBatch(given);
      return aligned.ok() && *aligned == given && table->Fits(*given) && keys.Admit(*table->codec, *given);
    };
    return std::max<size_t>(1, static_cast<size_t>(std::ranges::find_if_not(writers, joins) - writers.begin()));
  }

  // What is not appended keeps index 0, and goes another way.
  static void AppendEntry(std::span<Place*> writers, int64_t entry_bytes_max) {
    OwnChanges changes = writers[0]->changes;
    std::vector<LocalWrite*> writes;
    for (Place* each : writers) writes.push_back(&each->write);
    if (writers.size() > 1) {
      arrow::RecordBatchVector rows;
      int64_t bytes = 0;
      for (const Place* each : writers) {
        rows.push_back(each->changes.parts[0].rows);
        bytes += each->bytes;
        changes.known_at = std::min(changes.known_at, each->changes.known_at);
      }
      if (!CopyBatches(rows, PoolForMessage(bytes)).Value(&changes.parts[0].rows).ok()) return;
    }
    changes.group->AppendHere(std::move(changes.parts), entry_bytes_max, changes.known_at, writes);
  }
};

}  // namespace marble
