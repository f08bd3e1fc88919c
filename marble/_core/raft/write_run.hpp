// Small writes of one table that follow each other in the log, put together: a memtable takes many rows at once for little more than one.
//
// Ownership: all that is returned owns its memory. Thread safety: pure.
// Invariants: a write is taken whole or not at all, and none after one that is not taken; what `rows` holds is
// right for the table.
#pragma once

#include <vector>

#include "raft/entry_batch.hpp"
#include "rows/joined_columns.hpp"
#include "rows/plain_table.hpp"

namespace marble {

struct WriteRun {
  std::vector<int64_t> counts;       // rows of each write
  std::shared_ptr<RecordBatch> rows;
  std::shared_ptr<Buffer> indexes;   // u64: the entry that each row is from
};

constexpr int64_t kJoinedBytesMax = 128 << 10;  // To copy a larger write costs more than a look of Python's at it.
constexpr int64_t kRunBytesMax = 16 << 20;

// The small writes into one table that `batch` has from `row` on.
inline Result<WriteRun> TakeWriteRun(const RecordBatch& batch, const Entries& entries, int64_t row, const PlainTable& table) {
  WriteRun run;
  std::vector<std::shared_ptr<RecordBatch>> parts;
  int64_t total = 0, bytes = 0;
  const int64_t first = row;
  for (; row < entries.rows && entries.kind[row] == kWrite && entries.table[row] == entries.table[first]; ++row) {
    bytes += entries.size(row);
    if (entries.size(row) > kJoinedBytesMax || bytes > kRunBytesMax) break;
    auto rows = DecodePayload(PayloadSlice(batch, entries, row), table.schema);
    if (!rows.ok() || !table.Holds(**rows)) break;
    total += (*rows)->num_rows();
    run.counts.push_back((*rows)->num_rows());
    parts.push_back(*std::move(rows));
  }
  if (parts.empty()) return run;
  ARROW_ASSIGN_OR_RAISE(run.rows, CopyBatches(parts));
  ARROW_ASSIGN_OR_RAISE(run.indexes, arrow::AllocateBuffer(total * 8));
  auto* index = reinterpret_cast<uint64_t*>(run.indexes->mutable_data());
  for (size_t i = 0; i < run.counts.size(); ++i) {
    for (int64_t count = run.counts[i]; count > 0; --count) *index++ = entries.index[static_cast<size_t>(first) + i];
  }
  return run;
}

}  // namespace marble
