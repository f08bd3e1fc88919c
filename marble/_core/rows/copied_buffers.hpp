// Copies of rows that share no memory with the caller's, which may be a NumPy array that is about to be reused.
//
// Ownership: the result owns all its buffers. Thread safety: pure.
// Invariant: no offset is followed, so the rows need not be valid; they stay as valid or invalid as they were.
#pragma once

#include <arrow/array/data.h>
#include <arrow/buffer.h>
#include <arrow/record_batch.h>
#include <arrow/result.h>

#include <memory>
#include <utility>

#include "rows/plain_table.hpp"

namespace marble {

inline arrow::Result<std::shared_ptr<arrow::ArrayData>> CopyBuffers(const arrow::ArrayData& column) {
  auto copy = column.Copy();
  for (auto& buffer : copy->buffers) {
    if (buffer == nullptr || !buffer->is_cpu()) continue;
    ARROW_ASSIGN_OR_RAISE(buffer, buffer->CopySlice(0, buffer->size(), PoolForMessage(buffer->size())));
  }
  for (auto& child : copy->child_data) {
    ARROW_ASSIGN_OR_RAISE(child, CopyBuffers(*child));
  }
  return copy;
}

// The values of dictionaries stay shared: no table stores them without decoding them first.
inline arrow::Result<std::shared_ptr<arrow::RecordBatch>> CopyBuffers(const arrow::RecordBatch& rows) {
  auto columns = rows.column_data();
  for (auto& column : columns) {
    ARROW_ASSIGN_OR_RAISE(column, CopyBuffers(*column));
  }
  return arrow::RecordBatch::Make(rows.schema(), rows.num_rows(), std::move(columns), rows.device_type());
}

}  // namespace marble
