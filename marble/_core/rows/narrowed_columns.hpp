// Slices without the rest of what they were cut from.
//
// Arrow validates and casts all items of a nested column, however few of them a slice has: to write a table slice by slice would take the square of its
// size. And only what has no other rows in its buffers can be measured without following offsets that nobody has checked.
//
// Ownership: what has nothing to lose is given back as it is. Else values are shared; offsets and bits that have to move are copied.
// Thread safety: pure.
// Invariants:
//  1. The rows stay what they are, valid or not. Nothing outside the buffers is read.
//  2. Offsets that lead nowhere stay at the ends of their column, where `Validate` finds them without a look at each row.
#pragma once

#include <arrow/array/data.h>
#include <arrow/array/validate.h>
#include <arrow/buffer.h>
#include <arrow/extension_type.h>
#include <arrow/record_batch.h>
#include <arrow/result.h>
#include <arrow/type_traits.h>
#include <arrow/util/bit_util.h>
#include <arrow/util/bitmap_ops.h>
#include <arrow/util/ubsan.h>

#include <cstdint>
#include <memory>
#include <type_traits>
#include <utility>

#include "rows/empty_columns.hpp"
#include "rows/plain_table.hpp"

namespace marble {

class Narrowing {
 public:
  using Column = std::shared_ptr<arrow::ArrayData>;

  static arrow::Result<std::shared_ptr<arrow::RecordBatch>> Of(std::shared_ptr<arrow::RecordBatch> batch) {
    if (batch->device_type() != arrow::DeviceAllocationType::kCPU || IsSlight(*batch)) return batch;
    auto columns = batch->column_data();
    for (Column& column : columns) {
      if (!arrow::internal::ValidateArray(*column).ok()) continue;
      ARROW_ASSIGN_OR_RAISE(column, Of(column));
    }
    return columns == batch->column_data() ? batch : arrow::RecordBatch::Make(batch->schema(), batch->num_rows(), std::move(columns));
  }

 private:
  using Bytes = std::shared_ptr<arrow::Buffer>;
  static constexpr int64_t kPaddingMax = 64;
  static constexpr int64_t kSlightBytesMax = 2048;

  // The bytes of texts, or the rows of children, that a column has.
  struct Items {
    int64_t first, count;
  };

  static bool IsSlight(const arrow::RecordBatch& batch) {
    return CountColumns(batch.column_data()) == batch.num_columns() && BytesOfBuffers(batch) <= kSlightBytesMax;
  }

  // Views, unions and runs stay as they are, and so do the values of a dictionary.
  static arrow::Result<Column> Of(const Column& column) {
    const auto id = column->type->storage_id();
    const auto& type = id == column->type->id() ? *column->type : *static_cast<const arrow::ExtensionType&>(*column->type).storage_type();
    arrow::ArrayData made = *column;
    const Items rows{column->length == 0 ? 0 : column->offset, column->length};
    Items items = rows;
    if (id == arrow::Type::BOOL) {
      ARROW_ASSIGN_OR_RAISE(made.buffers[1], BitsOf(made.buffers[1], items));
    } else if (arrow::is_fixed_width(id)) {
      made.buffers[1] = BytesOf(made.buffers[1], items, type.byte_width());
    } else if (arrow::is_base_binary_like(id) || arrow::is_var_length_list(id)) {
      ARROW_ASSIGN_OR_RAISE(items, arrow::offset_bit_width(id) == 32 ? MoveOffsets<int32_t>(&made) : MoveOffsets<int64_t>(&made));
      if (items.count < 0) return column;
      if (made.child_data.empty()) made.buffers[2] = BytesOf(made.buffers[2], items, 1);
    } else if (id == arrow::Type::FIXED_SIZE_LIST) {
      const int64_t size = static_cast<const arrow::FixedSizeListType&>(type).list_size();
      items = {items.first * size, items.count * size};
    } else if (id != arrow::Type::STRUCT) {
      return column;
    }
    for (Column& child : made.child_data) {
      ARROW_ASSIGN_OR_RAISE(child, Of(items.count == child->length ? child : child->Slice(items.first, items.count)));
    }
    ARROW_ASSIGN_OR_RAISE(made.buffers[0], BitsOf(made.buffers[0], rows));
    made.offset = 0;
    const bool same = column->offset == 0 && made.buffers == column->buffers && made.child_data == column->child_data;
    return same ? column : std::make_shared<arrow::ArrayData>(std::move(made));
  }

  // Lets the offsets of `column` begin with 0, and returns what they led to; a count below 0: nowhere.
  template <typename Offset>
  static arrow::Result<Items> MoveOffsets(arrow::ArrayData* column) {
    using Unsigned = std::make_unsigned_t<Offset>;
    if (column->length == 0) {
      column->buffers[1] = ZeroOffset();
      return Items{0, 0};
    }
    const Bytes given = BytesOf(column->buffers[1], {column->offset, column->length + 1}, sizeof(Offset));
    const auto at = [bytes = given->data()](int64_t row) { return arrow::util::SafeLoadAs<Offset>(bytes + row * sizeof(Offset)); };
    const int64_t first = at(0), end = at(column->length);
    const int64_t there = column->child_data.empty() ? column->buffers[2]->size() : column->child_data[0]->length;
    if (first < 0 || end < first || end > there) return Items{0, -1};
    column->buffers[1] = given;
    if (first > 0) {
      ARROW_ASSIGN_OR_RAISE(column->buffers[1], arrow::AllocateBuffer((column->length + 1) * sizeof(Offset), PoolForMessage(given->size())));
      auto* moved = column->buffers[1]->mutable_data_as<Unsigned>();
      for (int64_t row = 0, last = column->length; row <= last; ++row) moved[row] = static_cast<Unsigned>(at(row)) - static_cast<Unsigned>(first);
    }
    return Items{first, end - first};
  }

  static Bytes BytesOf(const Bytes& buffer, Items items, int64_t width) {
    if (buffer == nullptr || (items.first == 0 && buffer->size() <= items.count * width + kPaddingMax)) return buffer;
    return arrow::SliceBuffer(buffer, items.first * width, items.count * width);
  }

  static arrow::Result<Bytes> BitsOf(const Bytes& buffer, Items items) {
    const int64_t bytes = arrow::bit_util::BytesForBits(items.count);
    if (buffer == nullptr || items.first % 8 == 0) return BytesOf(buffer, {items.first / 8, bytes}, 1);
    return arrow::internal::CopyBitmap(PoolForMessage(bytes), buffer->data(), items.first, items.count);
  }
};

}  // namespace marble
