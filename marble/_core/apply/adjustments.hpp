// What bounds demand of numbers, and what additions make of them, as marble/model/conditions.py and additions.py say it.
//
// Ownership: what is returned owns its values. Thread safety: pure.
// Invariant: an answer is the one that these would give, to the bit. Where there is none here, they have it.
#pragma once

#include <arrow/array/data.h>
#include <arrow/buffer.h>
#include <arrow/result.h>
#include <arrow/type.h>
#include <arrow/util/bit_util.h>
#include <arrow/util/decimal.h>

#include <cmath>
#include <cstdint>
#include <cstring>
#include <limits>
#include <memory>
#include <optional>
#include <type_traits>
#include <utility>

namespace marble {

// What `use` gives for a zero of the type in which the numbers of a column lie; `otherwise` where it has none.
template <typename Answer, typename Use>
Answer ForNumbers(arrow::Type::type type, Answer otherwise, Use use) {
  switch (type) {
    case arrow::Type::INT8: return use(int8_t{});
    case arrow::Type::INT16: return use(int16_t{});
    case arrow::Type::INT32: return use(int32_t{});
    case arrow::Type::INT64: return use(int64_t{});
    case arrow::Type::UINT8: return use(uint8_t{});
    case arrow::Type::UINT16: return use(uint16_t{});
    case arrow::Type::UINT32: return use(uint32_t{});
    case arrow::Type::UINT64: return use(uint64_t{});
    case arrow::Type::FLOAT: return use(float{});
    case arrow::Type::DOUBLE: return use(double{});
    default: return otherwise;
  }
}

// In what numbers the moments and lengths of time of a type lie; other types as they are.
inline arrow::Type::type NumbersOf(arrow::Type::type type) {
  switch (type) {
    case arrow::Type::DATE32:
    case arrow::Type::TIME32: return arrow::Type::INT32;
    case arrow::Type::DATE64:
    case arrow::Type::TIME64:
    case arrow::Type::TIMESTAMP:
    case arrow::Type::DURATION: return arrow::Type::INT64;
    default: return type;
  }
}

// As `ForNumbers`, also for what lies as numbers, and for decimals.
template <typename Answer, typename Use>
Answer ForAmounts(const arrow::DataType& type, Answer otherwise, Use use) {
  return type.id() == arrow::Type::DECIMAL128 ? use(arrow::Decimal128{}) : ForNumbers(NumbersOf(type.id()), std::move(otherwise), use);
}

template <typename Number>
Number NumberAt(const arrow::ArrayData& column, int64_t row) {
  Number value;
  std::memcpy(static_cast<void*>(&value), column.buffers[1]->data() + (column.offset + row) * static_cast<int64_t>(sizeof value), sizeof value);
  return value;
}

// Whether the value in `row` is surely at least, or at most, the bound `at` in `bounds`, which are of its type. Null and NaN are neither.
inline bool IsWithin(bool at_least, const arrow::ArrayData& column, int64_t row, const arrow::ArrayData& bounds, int64_t at) {
  if (column.IsNull(row) || bounds.IsNull(at)) return false;
  return ForAmounts(*column.type, false, [&]<typename Number>(Number) {
    const auto value = NumberAt<Number>(column, row), bound = NumberAt<Number>(bounds, at);
    return at_least ? value >= bound : value <= bound;
  });
}

// Sets `sum` to that of two numbers of a column of `type`; false if it does not fit there.
template <typename Number, typename Addend>
bool Add(const arrow::DataType& type, Number value, Addend addend, Number* sum) {
  if constexpr (std::is_integral_v<Number>) {
    return !__builtin_add_overflow(value, addend, sum);
  } else if constexpr (std::is_floating_point_v<Number>) {
    const double total = static_cast<double>(value) + static_cast<double>(addend);
    *sum = static_cast<Number>(std::isnan(total) ? std::numeric_limits<double>::quiet_NaN() : total);
    return true;
  } else {
    // One that leaves 128 bits comes back beyond the other bound.
    const auto most = arrow::Decimal128::GetMaxValue(static_cast<const arrow::Decimal128Type&>(type).precision());
    *sum = value + addend;
    return *sum <= most && *sum >= -most;
  }
}

// A column of `type` with so many `rows`, for each of which `compute(row, &value)` sets a value unless it is null, or returns false.
template <typename Number, typename Compute>
arrow::Result<std::shared_ptr<arrow::ArrayData>> ComputeColumn(const std::shared_ptr<arrow::DataType>& type, int64_t rows, Compute compute) {
  ARROW_ASSIGN_OR_RAISE(std::shared_ptr<arrow::Buffer> values, arrow::AllocateBuffer(rows * static_cast<int64_t>(sizeof(Number))));
  ARROW_ASSIGN_OR_RAISE(std::shared_ptr<arrow::Buffer> validity, arrow::AllocateEmptyBitmap(rows));
  int64_t nulls = 0;
  for (int64_t row = 0; row < rows; ++row) {
    std::optional<Number> value;
    if (!compute(row, &value)) return arrow::Status::Invalid("a value that is not computed here");
    values->mutable_data_as<Number>()[row] = value.value_or(Number{});
    arrow::bit_util::SetBitTo(validity->mutable_data(), row, value.has_value());
    nulls += !value;
  }
  return arrow::ArrayData::Make(type, rows, {nulls == 0 ? nullptr : std::move(validity), std::move(values)}, nulls);
}

// `column` with the next of `addends` added to each value: int64 to integers, others to their own type. Null stays null. An error: a sum does not fit.
inline arrow::Result<std::shared_ptr<arrow::ArrayData>> AddAll(const arrow::ArrayData& column, const arrow::ArrayData& addends) {
  using Made = arrow::Result<std::shared_ptr<arrow::ArrayData>>;
  return ForAmounts(*column.type, Made(arrow::Status::Invalid("an addition to what is no number")), [&]<typename Number>(Number) {
    using Addend = std::conditional_t<std::is_integral_v<Number>, int64_t, Number>;
    return ComputeColumn<Number>(column.type, column.length, [&](int64_t row, std::optional<Number>* sum) {
      return column.IsNull(row) || Add(*column.type, NumberAt<Number>(column, row), NumberAt<Addend>(addends, row), &sum->emplace());
    });
  });
}

}  // namespace marble
