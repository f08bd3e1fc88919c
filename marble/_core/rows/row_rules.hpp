// What rows must not have although their schema allows it, as `check_rows` of marble/model/schema.py says it.
//
// Ownership: nothing is kept. Thread safety: pure.
// Invariant: a column in which nothing is found here passes there. It has passed Arrow's full validation before.
#pragma once

#include <arrow/array/data.h>
#include <arrow/record_batch.h>
#include <arrow/type.h>
#include <arrow/util/bit_run_reader.h>
#include <arrow/util/bitmap_ops.h>

#include <algorithm>
#include <cmath>
#include <cstdint>

namespace marble {

// Whether `column` has what a key may not: NaN, which has no order, or a null unless it is `nullable`.
inline bool BreaksKey(const arrow::ArrayData& column, bool nullable) {
  const auto has_nan = [&]<typename Float>(Float) {
    const Float* values = column.GetValues<Float>(1);
    for (int64_t row = 0; row < column.length; ++row) {
      if (std::isnan(values[row]) && column.IsValid(row)) return true;
    }
    return false;
  };
  if (!nullable && column.GetNullCount() != 0) return true;
  return column.type->id() == arrow::Type::FLOAT ? has_nan(float{}) : column.type->id() == arrow::Type::DOUBLE && has_nan(double{});
}

// A row of nothing but nulls stands for a missing one, so no table stores it.
inline bool IsEmptyRow(const arrow::RecordBatch& rows, int64_t row) {
  return std::ranges::all_of(rows.column_data(), [row](const auto& column) { return column->IsNull(row); });
}
inline bool HasEmptyRow(const arrow::RecordBatch& rows) {
  if (std::ranges::any_of(rows.column_data(), [](const auto& column) { return column->GetNullCount() == 0; })) return false;
  for (int64_t row = 0; row < rows.num_rows(); ++row) {
    if (IsEmptyRow(rows, row)) return true;
  }
  return false;
}

// Whether `field`, or one that is nested in it, forbids nulls. The keys of a map are Arrow's to check.
inline bool ForbidsNulls(const arrow::Field& field) {
  const arrow::DataType& type = *field.type();
  if (!field.nullable()) return true;
  if (type.id() == arrow::Type::MAP) return ForbidsNulls(*type.field(0)->type()->field(1));
  return std::ranges::any_of(type.fields(), [](const auto& child) { return ForbidsNulls(*child); });
}

inline bool HasForbiddenNull(const arrow::Field& field, const arrow::ArrayData& column, int64_t begin, int64_t end);

// As `HasForbiddenNull`, of what lies in rows that are all there. `begin` and `end` count the column's offset.
inline bool HasForbiddenNullInside(const arrow::DataType& type, const arrow::ArrayData& column, int64_t begin, int64_t end) {
  const auto in_child = [&](int child, int64_t from, int64_t to) {
    return HasForbiddenNull(*type.field(child), *column.child_data[static_cast<size_t>(child)], from, to);
  };
  switch (type.id()) {
    case arrow::Type::LIST: return in_child(0, column.GetValues<int32_t>(1, 0)[begin], column.GetValues<int32_t>(1, 0)[end]);
    case arrow::Type::LARGE_LIST: return in_child(0, column.GetValues<int64_t>(1, 0)[begin], column.GetValues<int64_t>(1, 0)[end]);
    case arrow::Type::FIXED_SIZE_LIST: {
      const int64_t size = static_cast<const arrow::FixedSizeListType&>(type).list_size();
      return in_child(0, begin * size, end * size);
    }
    case arrow::Type::MAP: {
      const arrow::ArrayData& pairs = *column.child_data[0];
      const int32_t* ends = column.GetValues<int32_t>(1, 0);
      return HasForbiddenNull(*type.field(0)->type()->field(1), *pairs.child_data[1], pairs.offset + ends[begin], pairs.offset + ends[end]);
    }
    default:
      for (int child = 0; child < type.num_fields(); ++child) {
        if (in_child(child, begin, end)) return true;
      }
      return false;
  }
}

// Whether the rows from `begin` to before `end` have a null where `field` forbids it. What lies below a null does not count.
inline bool HasForbiddenNull(const arrow::Field& field, const arrow::ArrayData& column, int64_t begin, int64_t end) {
  if (begin == end || !ForbidsNulls(field)) return false;
  const int64_t first = column.offset + begin, count = end - begin;
  const auto inside = [&](int64_t from, int64_t length) { return HasForbiddenNullInside(*field.type(), column, first + from, first + from + length); };
  if (column.GetNullCount() == 0) return inside(0, count);
  const uint8_t* valid = column.buffers[0]->data();
  if (!field.nullable() && arrow::internal::CountSetBits(valid, first, count) < count) return true;
  arrow::internal::SetBitRunReader runs(valid, first, count);
  for (auto run = runs.NextRun(); !run.AtEnd(); run = runs.NextRun()) {
    if (inside(run.position, run.length)) return true;
  }
  return false;
}

}  // namespace marble
