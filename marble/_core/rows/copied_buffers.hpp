// Rows that the caller cannot change any more. An Arrow array may borrow the memory of a NumPy array that is about to be reused.
//
// Ownership: the result shares only buffers that Arrow allocated for one array. Thread safety: pure.
// Invariant: no offset is followed, so the rows need not be valid; they stay as valid or invalid as they were.
#pragma once

#include <arrow/array/data.h>
#include <arrow/buffer.h>
#include <arrow/record_batch.h>
#include <arrow/result.h>

#include <algorithm>
#include <memory>
#include <utility>

#include "rows/plain_table.hpp"

namespace marble {

// Arrow's builders allocate resizable buffers, and never change them. So does `pyarrow.allocate_buffer`, but its caller
// needs a second reference to write into one.
inline bool MayChange(const std::shared_ptr<arrow::Buffer>& buffer) {
  if (buffer == nullptr || !buffer->is_cpu()) return false;
  return buffer.use_count() > 1 || dynamic_cast<const arrow::ResizableBuffer*>(buffer.get()) == nullptr;
}

inline bool MayChange(const std::shared_ptr<arrow::ArrayData>& column) {
  const auto may_change = [](const auto& part) { return MayChange(part); };
  return std::ranges::any_of(column->buffers, may_change) || std::ranges::any_of(column->child_data, may_change);
}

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

// `rows` with a copy of each column that may change. The values of dictionaries stay shared: no table stores them without
// decoding them first.
inline arrow::Result<std::shared_ptr<arrow::RecordBatch>> CopyBorrowed(const std::shared_ptr<arrow::RecordBatch>& rows) {
  if (std::ranges::none_of(rows->column_data(), [](const auto& column) { return MayChange(column); })) return rows;
  auto columns = rows->column_data();
  for (auto& column : columns) {
    if (!MayChange(column)) continue;
    ARROW_ASSIGN_OR_RAISE(column, CopyBuffers(*column));
  }
  return arrow::RecordBatch::Make(rows->schema(), rows->num_rows(), std::move(columns), rows->device_type());
}

}  // namespace marble
