// Batches behind each other as one, without what Arrow's own way costs for each part: objects, and a look at its type.
//
// Ownership: what is returned shares nothing with the parts, unless it is the only one.
// Thread safety: pure functions.
#pragma once

#include "lsm/gather.hpp"

#include <arrow/array/concatenate.h>
#include <arrow/array/data.h>
#include <arrow/buffer.h>
#include <arrow/record_batch.h>
#include <arrow/result.h>
#include <arrow/type.h>

#include <algorithm>
#include <cstdint>
#include <cstring>
#include <limits>
#include <memory>
#include <utility>
#include <vector>

namespace marble {

using ColumnParts = std::vector<std::shared_ptr<arrow::ArrayData>>;

// Values of `bytes` bytes each, none of them null.
inline arrow::Result<std::shared_ptr<arrow::Buffer>> JoinValues(const ColumnParts& parts, int64_t rows, int64_t bytes, arrow::MemoryPool* pool) {
  ARROW_ASSIGN_OR_RAISE(std::shared_ptr<arrow::Buffer> joined, arrow::AllocateBuffer(rows * bytes, pool));
  uint8_t* to = joined->mutable_data();
  for (const auto& part : parts) {
    const auto size = static_cast<size_t>(part->length * bytes);
    std::memcpy(to, part->buffers[1]->data() + part->offset * bytes, size);
    to += size;
  }
  return joined;
}

// What the texts of `parts` take, whose offsets have 32 bits; -1: they leave their buffers, or are too much for such offsets.
inline int64_t TextBytes(const ColumnParts& parts) {
  int64_t bytes = 0;
  for (const auto& part : parts) {
    const auto* offsets = part->GetValues<int32_t>(1);
    const int64_t first = offsets[0], end = offsets[part->length];
    if (part->buffers[2] == nullptr || first < 0 || end < first || end > part->buffers[2]->size()) return -1;
    bytes += end - first;
  }
  return bytes <= std::numeric_limits<int32_t>::max() ? bytes : -1;
}

// Texts of `bytes` in all, none of them null.
inline arrow::Result<std::shared_ptr<arrow::ArrayData>> JoinTexts(const ColumnParts& parts, int64_t rows, int64_t bytes, arrow::MemoryPool* pool) {
  ARROW_ASSIGN_OR_RAISE(std::shared_ptr<arrow::Buffer> offsets, arrow::AllocateBuffer((rows + 1) * 4, pool));
  ARROW_ASSIGN_OR_RAISE(std::shared_ptr<arrow::Buffer> texts, arrow::AllocateBuffer(bytes, pool));
  auto* end = offsets->mutable_data_as<uint32_t>();
  *end = 0;
  for (const auto& part : parts) {
    const auto* from = part->GetValues<uint32_t>(1);
    const uint32_t filled = *end;
    for (int64_t row = 1; row <= part->length; ++row) *++end = filled + from[row] - from[0];
    std::copy_n(part->buffers[2]->data() + from[0], *end - filled, texts->mutable_data() + filled);
  }
  return arrow::ArrayData::Make(parts[0]->type, rows, {nullptr, std::move(offsets), std::move(texts)}, 0);
}

inline arrow::Result<std::shared_ptr<arrow::ArrayData>> JoinColumn(const ColumnParts& parts, int64_t rows, arrow::MemoryPool* pool) {
  const auto& type = parts[0]->type;
  const bool full = std::ranges::all_of(parts, [](const auto& part) { return part->length > 0 && !part->MayHaveNulls(); });
  if (full && arrow::is_binary_like(type->id())) {
    if (const int64_t bytes = TextBytes(parts); bytes >= 0) return JoinTexts(parts, rows, bytes, pool);
  }
  if (full && arrow::is_fixed_width(type->id()) && type->id() != arrow::Type::DICTIONARY && type->bit_width() % 8 == 0) {
    ARROW_ASSIGN_OR_RAISE(auto values, JoinValues(parts, rows, type->bit_width() / 8, pool));
    return arrow::ArrayData::Make(type, rows, {nullptr, std::move(values)}, 0);
  }
  arrow::ArrayVector arrays;
  arrays.reserve(parts.size());
  for (const auto& part : parts) arrays.push_back(arrow::MakeArray(part));
  ARROW_ASSIGN_OR_RAISE(const auto joined, arrow::Concatenate(arrays, pool));
  return joined->data();
}

// `batches`, at least one, are of one schema.
inline arrow::Result<std::shared_ptr<arrow::RecordBatch>> CopyBatches(const arrow::RecordBatchVector& batches,
                                                                      arrow::MemoryPool* pool = arrow::default_memory_pool()) {
  int64_t rows = 0;
  for (const auto& batch : batches) rows += batch->num_rows();
  std::vector<std::shared_ptr<arrow::ArrayData>> columns;
  ColumnParts parts(batches.size());
  for (int column = 0; column < batches[0]->num_columns(); ++column) {
    for (size_t i = 0; i < batches.size(); ++i) parts[i] = batches[i]->column_data(column);
    columns.emplace_back();
    ARROW_ASSIGN_OR_RAISE(columns.back(), JoinColumn(parts, rows, pool));
  }
  return arrow::RecordBatch::Make(batches[0]->schema(), rows, std::move(columns));
}
// The same, but one alone stays as it is.
inline arrow::Result<std::shared_ptr<arrow::RecordBatch>> JoinBatches(const arrow::RecordBatchVector& batches) {
  return batches.size() == 1 ? batches[0] : CopyBatches(batches);
}

}  // namespace marble
