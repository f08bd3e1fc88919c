// The small writes and deletes in entries, put together for who follows their tables (marble/lsm/changes.py).
//
// Ownership: all that is returned owns its memory. Thread safety: pure.
// Invariants: what happened to one table stays in its order; an entry is in runs with all that it did to these tables, or is left to Python.
#pragma once

#include <algorithm>
#include <unordered_map>
#include <unordered_set>
#include <vector>

#include "apply/change_parts.hpp"

namespace marble {

constexpr int64_t kJoinedBytesMax = 128 << 10;  // Larger writes are not worth copying.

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
    if (table->second == nullptr || part.kind > kDelete || part.payload->size() > kJoinedBytesMax) return Status::Invalid("no small, plain part");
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

constexpr uint32_t kAnyTable = UINT32_MAX;

// The ids of the tables whose rows or columns the entry in `row` may change.
inline std::vector<uint32_t> TablesOf(const RecordBatch& batch, const Entries& entries, int64_t row) {
  switch (entries.kind[row]) {
    case kNoop:
    case kCommand:
    case kMembership:
    case kOpenSession:
    case kCloseSession:
    case kLease:
    case kCreateTable:
    case kCreatePartitioned:
    case kMovePartitions:
    case kPreferPartitions:
    case kPartitionLoads:
    case kCreateRanged:
    case kCreateKeeping:
    case kCreateTogether:
    case kSplitRange:
    case kIndexTable:
      return {};
    case kWrite:
    case kDelete:
    case kDeleteRange:
    case kExpire:
    case kAlterTable:
    case kAlterPartitioned:
    case kAlterToFloats:
    case kAlterJointly:
    case kSetSpan:
    case kFillSpan:
      return {entries.table[row]};
    default:
      break;
  }
  const uint8_t kind = entries.kind[row];
  if (kind != kTransaction && kind != kConditional && kind != kAdjustment && kind != kJoint) return {kAnyTable};
  const auto payload = PayloadSlice(batch, entries, row);
  PartColumns parts;
  if (!parts.Read(payload, kind != kTransaction).ok()) return {kAnyTable};
  std::vector<uint32_t> tables;
  for (size_t part = 0; part < parts.kinds.size(); ++part) {
    const bool changes = parts.kinds[part] < kAbsent || parts.kinds[part] == kAdd || parts.kinds[part] == kUpdate;
    if (changes && std::ranges::count(tables, parts.tables[part]) == 0) tables.push_back(parts.tables[part]);
  }
  return tables;
}

inline std::unordered_set<uint32_t> TouchedTables(const RecordBatch& batch, const Entries& entries) {
  std::unordered_set<uint32_t> touched;
  for (int64_t row = 0; row < entries.rows; ++row) {
    for (const uint32_t table : TablesOf(batch, entries, row)) touched.insert(table);
  }
  return touched;
}

}  // namespace marble
