// Joins small writes into as few log entries as their keys allow.
#pragma once

#include <memory>
#include <vector>

#include "arrow/api.h"
#include "arrow/ipc/api.h"
#include "rows/entry_keys.hpp"
#include "rows/joined_columns.hpp"
#include "rows/plain_table.hpp"

namespace marble {

struct JoinedWrites {
  size_t count;
  std::shared_ptr<arrow::RecordBatch> rows;
};

// With many columns and few rows, the IPC metadata may be what exceeds the limit.
inline bool FitsEntry(const arrow::RecordBatch& rows, int64_t bytes_max) {
  int64_t size = BytesOfBuffers(rows) + OverheadMax(rows);
  return size <= bytes_max || (arrow::ipc::GetRecordBatchSize(rows, &size).ok() && size <= bytes_max);
}

// `writes` are valid rows of one table. Returns their entries, in order.
inline std::vector<JoinedWrites> JoinWrites(const KeyCodec& codec, const arrow::RecordBatchVector& writes, int64_t bytes_max) {
  std::vector<int64_t> lengths;
  int64_t bytes = 0;
  for (const auto& write : writes) {
    lengths.push_back(write->num_rows());
    bytes += BytesOf(*write);
  }
  std::shared_ptr<arrow::RecordBatch> rows;
  std::vector<size_t> counts;
  if (!CopyBatches(writes, PoolForMessage(bytes)).Value(&rows).ok() || !FitsEntry(*rows, bytes_max) ||
      !WritesPerEntry(codec, *rows, lengths).Value(&counts).ok()) {
    counts.assign(writes.size(), 1);
  }
  std::vector<JoinedWrites> entries;
  size_t next = 0;
  int64_t first = 0;
  for (const size_t count : counts) {
    int64_t length = 0;
    for (size_t i = 0; i < count; ++i) length += lengths[next + i];
    entries.push_back({count, count == 1 ? writes[next] : count == writes.size() ? rows : rows->Slice(first, length)});
    next += count;
    first += length;
  }
  return entries;
}

}  // namespace marble
