// Lists and texts without rows, at any depth, made harmless.
//
// Arrow demands nothing of the one offset of such a column: it may be missing, or point anywhere, and Arrow's own writer leaves it so. Yet `nbytes` and
// `flatten` follow it, and end the process. Rows that come from outside, or out of the log, go through here.
//
// Ownership: what has no such column is given back as it is; else all other buffers are shared. Thread safety: pure.
// Invariant: the values stay what they are, and so does whether Arrow finds the batch valid.
#pragma once

#include <arrow/array/data.h>
#include <arrow/record_batch.h>
#include <arrow/type_traits.h>

#include <algorithm>
#include <cstdint>
#include <memory>
#include <utility>

namespace marble {

inline bool HasStrayOffset(const arrow::ArrayData& column) {
  if (column.length != 0 || column.buffers.size() < 2 || column.offset < 0) return false;
  const auto type = column.type->storage_id();
  if (!arrow::is_base_binary_like(type) && !arrow::is_var_length_list(type)) return false;
  const int64_t width = arrow::offset_bit_width(type) / 8;
  if (column.buffers[1] == nullptr || column.buffers[1]->size() / width <= column.offset) return true;
  const uint8_t* first = column.buffers[1]->data() + column.offset * width;
  return std::any_of(first, first + width, [](uint8_t byte) { return byte != 0; });
}

inline bool NeedsMending(const std::shared_ptr<arrow::ArrayData>& column) {
  return column != nullptr && (HasStrayOffset(*column) || NeedsMending(column->dictionary) || std::ranges::any_of(column->child_data, NeedsMending));
}

// Of either width.
inline std::shared_ptr<arrow::Buffer> ZeroOffset() {
  static constexpr int64_t kZero = 0;
  return arrow::Buffer::Wrap(&kZero, 1);
}

inline std::shared_ptr<arrow::ArrayData> MendOffsets(const arrow::ArrayData& column) {
  auto mended = column.Copy();
  if (HasStrayOffset(column)) {
    mended->buffers[1] = ZeroOffset();
    mended->offset = 0;
  }
  for (auto& child : mended->child_data) child = MendOffsets(*child);
  if (column.dictionary != nullptr) mended->dictionary = MendOffsets(*column.dictionary);
  return mended;
}

inline std::shared_ptr<arrow::RecordBatch> MendEmptyColumns(std::shared_ptr<arrow::RecordBatch> batch) {
  if (std::ranges::none_of(batch->column_data(), NeedsMending)) return batch;
  auto columns = batch->column_data();
  for (auto& column : columns) column = MendOffsets(*column);
  return arrow::RecordBatch::Make(batch->schema(), batch->num_rows(), std::move(columns));
}

}  // namespace marble
