// Columns of nulls that take no memory. Arrow gives a null the width of a value: 6 KiB in a column of 1,536 floats, which it writes.
//
// Ownership: all buffers of a column share one mapping of zeros. Thread safety: pure functions.
#pragma once

#include <arrow/array/array_base.h>
#include <arrow/array/data.h>
#include <arrow/array/util.h>
#include <arrow/buffer.h>
#include <arrow/result.h>
#include <arrow/type.h>
#include <arrow/util/bit_util.h>

#include <sys/mman.h>

#include <algorithm>
#include <cstdint>
#include <memory>

namespace marble {

// Pages that nobody can write, so that the kernel shows its one page of zeros for all of them.
class Zeros final : public arrow::Buffer {
 public:
  Zeros(void* pages, int64_t size) : Buffer(static_cast<const uint8_t*>(pages), size) {}
  ~Zeros() override { munmap(const_cast<uint8_t*>(data_), static_cast<size_t>(size_)); }
};

// How many values of its child `rows` nulls of `type` have.
inline int64_t NullsWithin(const arrow::DataType& type, int64_t rows) {
  if (type.id() == arrow::Type::FIXED_SIZE_LIST) return rows * static_cast<const arrow::FixedSizeListType&>(type).list_size();
  return type.id() == arrow::Type::STRUCT ? rows : 0;
}

// Enough for each buffer of so many nulls, without those of their children.
inline int64_t OwnNullBytes(const arrow::DataTypeLayout::BufferSpec& buffer, int64_t rows) {
  if (buffer.kind == arrow::DataTypeLayout::BITMAP) return arrow::bit_util::BytesForBits(rows);
  return buffer.kind == arrow::DataTypeLayout::FIXED_WIDTH ? buffer.byte_width * (rows + 1) : 0;
}

inline int64_t NullBytes(const arrow::DataType& type, int64_t rows) {
  int64_t most = 0;
  for (const auto& buffer : type.layout().buffers) most = std::max(most, OwnNullBytes(buffer, rows));
  for (const auto& field : type.fields()) most = std::max(most, NullBytes(*field->type(), NullsWithin(type, rows)));
  return most;
}

inline std::shared_ptr<arrow::ArrayData> NullsOver(const std::shared_ptr<arrow::Buffer>& zeros, const std::shared_ptr<arrow::DataType>& type, int64_t rows) {
  auto column = arrow::ArrayData::Make(type, rows, rows);
  for (const auto& buffer : type->layout().buffers) column->buffers.push_back(arrow::SliceBuffer(zeros, 0, OwnNullBytes(buffer, rows)));
  for (const auto& field : type->fields()) column->child_data.push_back(NullsOver(zeros, field->type(), NullsWithin(*type, rows)));
  return column;
}

inline arrow::Result<std::shared_ptr<arrow::ArrayData>> NullColumn(const std::shared_ptr<arrow::DataType>& type, int64_t rows) {
  constexpr int64_t kMappedFrom = 1 << 20;  // A process has some ten thousand mappings only.
  const int64_t bytes = NullBytes(*type, rows);
  if (bytes < kMappedFrom) {
    ARROW_ASSIGN_OR_RAISE(const auto nulls, arrow::MakeArrayOfNull(type, rows));
    return nulls->data();
  }
  const int64_t padded = arrow::bit_util::RoundUpToMultipleOf64(bytes);
  void* pages = mmap(nullptr, static_cast<size_t>(padded), PROT_READ, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
  if (pages == MAP_FAILED) return arrow::Status::OutOfMemory(bytes, " bytes of nulls cannot be mapped");
  return NullsOver(std::make_shared<Zeros>(pages, padded), type, rows);
}

}  // namespace marble
