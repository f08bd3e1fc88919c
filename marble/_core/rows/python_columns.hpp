// Columns of a few of Python's values.
//
// Ownership, thread safety and invariants: head of python_values.hpp.
#pragma once

#include "rows/python_values.hpp"

#include <arrow/api.h>

#include <algorithm>
#include <cmath>
#include <cstring>
#include <memory>
#include <span>
#include <vector>

namespace marble {

using Values = std::span<PyObject* const>;
using ColumnResult = arrow::Result<std::shared_ptr<arrow::ArrayData>>;  // Null: it is left to others.

// Of a list or a tuple.
inline Values ItemsOf(PyObject* values) { return {PySequence_Fast_ITEMS(values), static_cast<size_t>(PySequence_Fast_GET_SIZE(values))}; }

template <typename Float>
bool FloatOf(PyObject* value, Float* number) {
  if (int64_t whole = 0; SignedOf(value, std::numeric_limits<Float>::digits, &whole)) {
    *number = static_cast<Float>(whole);
    return true;
  }
  if (!PyFloat_CheckExact(value) && !(PyFloat_Check(value) && IsA(value, "numpy.float64"))) return false;
  const double given = PyFloat_AS_DOUBLE(value);
  if (std::isfinite(given) && std::abs(given) > std::numeric_limits<Float>::max()) return false;
  *number = static_cast<Float>(given);
  return true;
}

inline ColumnResult ColumnOf(Values values, const std::shared_ptr<arrow::DataType>& type);

// Fills the buffers of a column behind that of its nulls. Each method returns false if the column is left to others.
class ColumnFiller {
 public:
  ColumnFiller(Values values, arrow::ArrayData* column) : values_(values), column_(column) {}

  arrow::Result<bool> Fill() {
    using arrow::Type;
    const arrow::DataType& type = *column_->type;
    const int bits = type.bit_width();
    if (arrow::is_signed_integer(type.id())) return Numbers<int64_t>([bits](PyObject* value, int64_t* to) { return SignedOf(value, bits, to); });
    if (arrow::is_unsigned_integer(type.id())) return Numbers<uint64_t>([bits](PyObject* value, uint64_t* to) { return UnsignedOf(value, bits, to); });
    switch (type.id()) {
      case Type::FLOAT: return Numbers<float>(FloatOf<float>);
      case Type::DOUBLE: return Numbers<double>(FloatOf<double>);
      case Type::DATE32: return Numbers<int64_t>(DayOf);
      case Type::TIMESTAMP:
        return Numbers<int64_t>([&](PyObject* value, int64_t* to) { return MomentOf(value, static_cast<const arrow::TimestampType&>(type), to); });
      case Type::DECIMAL128:
        return Numbers<arrow::Decimal128>(
            [&](PyObject* value, arrow::Decimal128* to) { return DecimalOf(value, static_cast<const arrow::Decimal128Type&>(type), to); });
      case Type::BOOL: return Bits();
      case Type::STRING: return Bytes<int32_t>(TextOf);
      case Type::LARGE_STRING: return Bytes<int64_t>(TextOf);
      case Type::BINARY: return Bytes<int32_t>(BytesOf);
      case Type::LARGE_BINARY: return Bytes<int64_t>(BytesOf);
      case Type::LIST: return Lists();
      default: return false;
    }
  }

 private:
  template <typename Item>
  arrow::Result<Item*> AddBuffer(size_t count) {
    ARROW_ASSIGN_OR_RAISE(auto buffer, arrow::AllocateBuffer(static_cast<int64_t>(count * sizeof(Item))));
    return reinterpret_cast<Item*>(column_->buffers.emplace_back(std::move(buffer))->mutable_data());
  }

  // The column has the first bytes of each `Number`, which are its lowest.
  template <typename Number, typename Read>
  arrow::Result<bool> Numbers(Read read) {
    const size_t width = std::min(static_cast<size_t>(column_->type->byte_width()), sizeof(Number));
    ARROW_ASSIGN_OR_RAISE(uint8_t* to, AddBuffer<uint8_t>(values_.size() * width));
    for (PyObject* value : values_) {
      Number number{};
      if (value != Py_None && !read(value, &number)) return false;
      std::memcpy(to, &number, width);
      to += width;
    }
    return true;
  }

  arrow::Result<bool> Bits() {
    ARROW_ASSIGN_OR_RAISE(auto bits, arrow::AllocateEmptyBitmap(column_->length));
    for (size_t i = 0; i < values_.size(); ++i) {
      if (values_[i] != Py_None && !PyBool_Check(values_[i])) return false;
      if (values_[i] == Py_True) arrow::bit_util::SetBit(bits->mutable_data(), static_cast<int64_t>(i));
    }
    column_->buffers.push_back(std::move(bits));
    return true;
  }

  template <typename Offset>
  arrow::Result<bool> Bytes(bool (*read)(PyObject*, std::string_view*)) {
    ARROW_ASSIGN_OR_RAISE(Offset* ends, AddBuffer<Offset>(values_.size() + 1));
    std::vector<std::string_view> all(values_.size());
    size_t total = *ends = 0;
    for (size_t i = 0; i < values_.size(); ++i) {
      if (values_[i] != Py_None && !read(values_[i], &all[i])) return false;
      *++ends = static_cast<Offset>(total += all[i].size());
    }
    if (total > static_cast<size_t>(std::numeric_limits<Offset>::max())) return arrow::Status::CapacityError("a column of ", total, " bytes: give fewer rows at a time");
    ARROW_ASSIGN_OR_RAISE(char* to, AddBuffer<char>(total));
    for (const std::string_view each : all) to = std::copy(each.begin(), each.end(), to);
    return true;
  }

  arrow::Result<bool> Lists() {
    ARROW_ASSIGN_OR_RAISE(int32_t* ends, AddBuffer<int32_t>(values_.size() + 1));
    std::vector<PyObject*> items;
    *ends = 0;
    for (PyObject* value : values_) {
      if (PyTuple_CheckExact(value) || PyList_CheckExact(value)) {
        items.insert(items.end(), ItemsOf(value).begin(), ItemsOf(value).end());
      } else if (value != Py_None) {
        return false;
      }
      *++ends = static_cast<int32_t>(items.size());
    }
    // Whether an item may be null is for others to say.
    if (items.size() > INT32_MAX || std::ranges::find(items, Py_None) != items.end()) return false;
    ARROW_ASSIGN_OR_RAISE(auto child, ColumnOf(items, column_->type->field(0)->type()));
    return column_->child_data.emplace_back(std::move(child)) != nullptr;
  }

  const Values values_;
  arrow::ArrayData* const column_;
};

inline ColumnResult ColumnOf(Values values, const std::shared_ptr<arrow::DataType>& type) {
  const int64_t nulls = std::ranges::count(values, Py_None);
  auto column = std::make_shared<arrow::ArrayData>(type, static_cast<int64_t>(values.size()), arrow::BufferVector(1), nulls);
  ARROW_ASSIGN_OR_RAISE(const bool filled, ColumnFiller(values, column.get()).Fill());
  if (!filled) return nullptr;
  if (nulls == 0) return column;
  ARROW_ASSIGN_OR_RAISE(column->buffers[0], arrow::AllocateEmptyBitmap(column->length));
  for (size_t i = 0; i < values.size(); ++i) {
    if (values[i] != Py_None) arrow::bit_util::SetBit(column->buffers[0]->mutable_data(), static_cast<int64_t>(i));
  }
  return column;
}

// The same of the items of a list or a tuple.
inline arrow::Result<std::shared_ptr<arrow::Array>> ArrayOf(PyObject* values, const std::shared_ptr<arrow::DataType>& type) {
  ARROW_ASSIGN_OR_RAISE(const auto column, ColumnOf(ItemsOf(values), type));
  return column == nullptr ? nullptr : arrow::MakeArray(column);
}

}  // namespace marble
