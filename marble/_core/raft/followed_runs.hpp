// The small writes and deletes in entries, put together for who follows their tables (marble/lsm/changes.py).
//
// Ownership: all that is returned owns its memory. Thread safety: pure.
// Invariants: what happened to one table stays in its order; an entry is in runs with all that it did to these tables, or is left to Python.
#pragma once

#include <unordered_map>
#include <unordered_set>
#include <vector>

#include "apply/change_parts.hpp"
#include "raft/write_run.hpp"

namespace marble {

// Writes, or deletes, of one table; without `rows` the entry in `row`.
struct FollowedRun {
  int64_t row = 0;
  uint8_t kind = 0;
  uint32_t table = 0;
  std::shared_ptr<RecordBatch> rows = nullptr;
  std::vector<uint64_t> indexes = {};  // the entry that each row is from
};

// By the ids of their definitions; null: its rows need a look of Python's.
using FollowedDefinitions = std::unordered_map<uint32_t, const PlainTable*>;

// What the entry in `row` does to `tables`, a run for each part; an error if that is not for here.
inline Result<std::vector<FollowedRun>> RunsOfEntry(const RecordBatch& batch, const Entries& entries, int64_t row, const FollowedDefinitions& tables) {
  if (entries.kind[row] == kJoint) return Status::Invalid("it may only hold its parts");
  ARROW_ASSIGN_OR_RAISE(const auto parts, PartsOf(entries.kind[row], entries.table[row], PayloadSlice(batch, entries, row)));
  std::vector<FollowedRun> runs;
  for (const ChangePart& part : parts) {
    const auto table = tables.find(part.table);
    if (part.is_condition() || table == tables.end()) continue;
    if (table->second == nullptr || part.kind == kAdd || part.payload->size() > kJoinedBytesMax) return Status::Invalid("no small, plain part");
    ARROW_ASSIGN_OR_RAISE(auto rows, RowsOf(part, *table->second));
    runs.push_back({row, part.kind, part.table, std::move(rows)});
  }
  return runs;
}

// Of all entries but those whose indexes are `refused`.
inline Result<std::vector<FollowedRun>> FollowedRuns(const RecordBatch& batch, const Entries& entries, const FollowedDefinitions& tables,
                                                     const std::unordered_set<uint64_t>& refused) {
  std::vector<FollowedRun> runs;
  std::unordered_map<size_t, arrow::RecordBatchVector> pieces;  // by their run
  std::unordered_map<uint32_t, size_t> growing;                 // the run of each table
  for (int64_t row = 0; row < entries.rows; ++row) {
    if (refused.count(entries.index[row]) != 0) continue;
    const auto parts = RunsOfEntry(batch, entries, row, tables);
    if (!parts.ok()) {
      runs.push_back({row});
      growing.clear();
      continue;
    }
    for (const FollowedRun& part : *parts) {
      size_t& at = growing.try_emplace(part.table, runs.size()).first->second;
      if (at == runs.size() || runs[at].kind != part.kind) {
        at = runs.size();
        runs.push_back(part);
      }
      pieces[at].push_back(part.rows);
      runs[at].indexes.insert(runs[at].indexes.end(), static_cast<size_t>(part.rows->num_rows()), entries.index[row]);
    }
  }
  for (const auto& [at, batches] : pieces) {
    ARROW_ASSIGN_OR_RAISE(runs[at].rows, CopyBatches(batches));
  }
  return runs;
}

}  // namespace marble
