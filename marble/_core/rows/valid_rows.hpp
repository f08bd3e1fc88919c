// Arrow's full validation, with a short way for usual columns: for a single row Arrow's own takes longer than the rest of a write.
//
// Ownership: nothing is kept. Thread safety: pure.
// Invariant: the answer is Arrow's. What is not found right here is left to it.
#pragma once

#include <arrow/array/data.h>
#include <arrow/record_batch.h>
#include <arrow/type.h>
#include <arrow/type_traits.h>

#include <algorithm>
#include <cstdint>
#include <memory>
#include <span>

namespace marble {

inline bool HasItems(const std::shared_ptr<arrow::Buffer>& buffer, int64_t count, int64_t width) {
  return buffer != nullptr && buffer->is_cpu() && buffer->address() % static_cast<uint64_t>(width) == 0 && count <= buffer->size() / width;
}

// Whether `column` has rows, no nulls and no offset, and is right: numbers of which any bits are one, bytes, or ASCII.
inline bool IsUsualAndValid(const arrow::ArrayData& column) {
  const auto& buffers = column.buffers;
  if (column.length <= 0 || column.offset != 0 || column.null_count != 0 || !column.child_data.empty() || column.dictionary != nullptr) return false;
  if (buffers.size() < 2 || buffers[0] != nullptr) return false;
  const auto type = column.type->id();
  if (arrow::is_numeric(type) || type == arrow::Type::TIMESTAMP) {
    return buffers.size() == 2 && HasItems(buffers[1], column.length, arrow::bit_width(type) / 8);
  }
  if (!arrow::is_binary_like(type) || buffers.size() != 3 || column.length >= INT32_MAX || !HasItems(buffers[1], column.length + 1, 4)) return false;
  const std::span ends(buffers[1]->data_as<int32_t>(), static_cast<size_t>(column.length + 1));
  if (ends.front() != 0 || !std::ranges::is_sorted(ends) || !HasItems(buffers[2], ends.back(), 1)) return false;
  if (type == arrow::Type::BINARY) return true;
  uint8_t bits = 0;
  for (const uint8_t byte : std::span(buffers[2]->data(), static_cast<size_t>(ends.back()))) bits |= byte;
  return bits < 128;
}

inline bool IsValid(const arrow::RecordBatch& rows) {
  constexpr int64_t kRowsMax = 256;  // For more it makes no difference, and texts may be read twice.
  const auto& fields = rows.schema()->fields();
  const auto& columns = rows.column_data();
  bool usual = rows.num_rows() <= kRowsMax && !columns.empty() && columns.size() == fields.size();
  for (size_t i = 0; usual && i < columns.size(); ++i) {
    usual = columns[i]->length == rows.num_rows() && columns[i]->type->Equals(fields[i]->type()) && IsUsualAndValid(*columns[i]);
  }
  return usual || rows.ValidateFull().ok();
}

}  // namespace marble
