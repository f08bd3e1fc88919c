// Typed access to single values of columns: comparison and checked addition.
//
// Thread safety: pure.
// Invariant: results are the same on every processor, to the bit. So there is one NaN.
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
#include <string_view>
#include <type_traits>
#include <utility>

#include "lsm/memtable_run.hpp"

namespace marble {

using Int128 = __int128_t;

template <typename Number>
Number NumberAt(const ColumnView& view, uint32_t row) {
  Number value;
  std::memcpy(static_cast<void*>(&value), view.values + size_t{row} * sizeof value, sizeof value);
  return value;
}

template <typename Offset>
std::string_view BytesAt(const ColumnView& view, uint32_t row) {
  const auto first = NumberAt<Offset>(view, row), end = NumberAt<Offset>(view, row + 1);
  return first == end ? std::string_view() : std::string_view(reinterpret_cast<const char*>(view.data) + first, static_cast<size_t>(end - first));
}

// Calls `use` with a zero of the C++ type in which values of `type` are stored. Returns `otherwise` if they are no numbers.
template <typename Answer, typename Use>
Answer ForNumbers(const arrow::DataType& type, Answer otherwise, Use use) {
  switch (type.id()) {
    case arrow::Type::INT8: return use(int8_t{});
    case arrow::Type::INT16: return use(int16_t{});
    case arrow::Type::INT32:
    case arrow::Type::DATE32:
    case arrow::Type::TIME32:
    case arrow::Type::DECIMAL32: return use(int32_t{});
    case arrow::Type::INT64:
    case arrow::Type::DATE64:
    case arrow::Type::TIME64:
    case arrow::Type::TIMESTAMP:
    case arrow::Type::DURATION:
    case arrow::Type::DECIMAL64: return use(int64_t{});
    case arrow::Type::UINT8: return use(uint8_t{});
    case arrow::Type::UINT16: return use(uint16_t{});
    case arrow::Type::UINT32: return use(uint32_t{});
    case arrow::Type::UINT64: return use(uint64_t{});
    case arrow::Type::FLOAT: return use(float{});
    case arrow::Type::DOUBLE: return use(double{});
    case arrow::Type::DECIMAL128: return use(Int128{});
    case arrow::Type::DECIMAL256: return use(arrow::Decimal256{});
    default: return otherwise;
  }
}

// Calls `use` with a function of a view and a row that reads a comparable value. Returns `otherwise` if `type` has no order.
template <typename Answer, typename Use>
Answer ForOrdered(const arrow::DataType& type, Answer otherwise, Use use) {
  if (arrow::is_binary_like(type.id())) return use([](const ColumnView& view, uint32_t row) { return BytesAt<int32_t>(view, row); });
  if (arrow::is_large_binary_like(type.id())) return use([](const ColumnView& view, uint32_t row) { return BytesAt<int64_t>(view, row); });
  if (type.id() == arrow::Type::BOOL) {
    return use([](const ColumnView& view, uint32_t row) { return arrow::bit_util::GetBit(view.values, view.offset + row); });
  }
  if (type.id() == arrow::Type::FIXED_SIZE_BINARY) {
    return use([width = static_cast<size_t>(type.byte_width())](const ColumnView& view, uint32_t row) {
      return std::string_view(reinterpret_cast<const char*>(view.values) + row * width, width);
    });
  }
  return ForNumbers(type, std::move(otherwise), [&]<typename Number>(Number) {
    return use([](const ColumnView& view, uint32_t row) { return NumberAt<Number>(view, row); });
  });
}

inline bool HasOrderedValues(const arrow::DataType& type) {
  return ForOrdered(type, false, [](auto) { return true; });
}

// A sum of numbers of one column. Only the total has to fit the column. Floats are added in order as doubles, and rounded once.
template <typename Number>
class Total {
 public:
  template <typename Addend>
  explicit Total(Addend first) : total_(Widen(first)) {}

  template <typename Addend>
  void Add(Addend addend) {
    total_ += Widen(addend);
  }

  // Empty if it does not fit a column of `type`.
  std::optional<Number> As(const arrow::DataType& type) const {
    if constexpr (std::is_floating_point_v<Number>) {
      return std::isnan(total_) ? std::numeric_limits<Number>::quiet_NaN() : static_cast<Number>(total_);
    } else {
      if (arrow::is_decimal(type.id())) {
        if (!Decimal(total_).FitsInPrecision(static_cast<const arrow::DecimalType&>(type).precision())) return std::nullopt;
      } else if constexpr (sizeof(Number) <= 8) {
        if (total_ < std::numeric_limits<Number>::min() || total_ > std::numeric_limits<Number>::max()) return std::nullopt;
      }
      Number low;  // little-endian
      std::memcpy(static_cast<void*>(&low), &total_, sizeof low);
      return low;
    }
  }

 private:
  using Wide = std::conditional_t<std::is_floating_point_v<Number>, double, std::conditional_t<sizeof(Number) <= 8, Int128, arrow::Decimal256>>;

  static const arrow::Decimal256& Decimal(const arrow::Decimal256& value) { return value; }
  static arrow::Decimal256 Decimal(Int128 value) {
    return arrow::BasicDecimal256(arrow::BasicDecimal128(static_cast<int64_t>(value >> 64), static_cast<uint64_t>(value)));
  }
  template <typename Addend>
  static Wide Widen(Addend value) {
    if constexpr (std::is_same_v<Wide, arrow::Decimal256>) {
      return Decimal(value);
    } else {
      return static_cast<Wide>(value);
    }
  }

  Wide total_;
};

// Builds a column of `rows` numbers. `compute(row, &value)` leaves the value empty for a null. If it returns false, the result is null.
template <typename Number, typename Compute>
arrow::Result<std::shared_ptr<arrow::ArrayData>> ComputeColumn(const std::shared_ptr<arrow::DataType>& type, int64_t rows, Compute compute) {
  ARROW_ASSIGN_OR_RAISE(std::shared_ptr<arrow::Buffer> values, arrow::AllocateBuffer(rows * static_cast<int64_t>(sizeof(Number))));
  std::shared_ptr<arrow::Buffer> validity;
  int64_t nulls = 0;
  for (int64_t row = 0; row < rows; ++row) {
    std::optional<Number> value;
    if (!compute(static_cast<size_t>(row), &value)) return nullptr;
    values->mutable_data_as<Number>()[row] = value.value_or(Number{});
    if (value) continue;
    if (nulls++ == 0) {
      ARROW_ASSIGN_OR_RAISE(validity, arrow::AllocateEmptyBitmap(rows));
      arrow::bit_util::SetBitsTo(validity->mutable_data(), 0, rows, true);
    }
    arrow::bit_util::ClearBit(validity->mutable_data(), row);
  }
  return arrow::ArrayData::Make(type, rows, {std::move(validity), std::move(values)}, nulls);
}

}  // namespace marble
