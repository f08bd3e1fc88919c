// Columns of a few of Python's values.
//
// Ownership, thread safety and invariants: head of python_values.hpp. Also left to others is what pyarrow takes and marble refuses, such as a moment that
// would lose its microseconds, or that has a time zone where its column has none.
#pragma once

#include "python_values.hpp"

#include <datetime.h>

#include <arrow/api.h>
#include <arrow/util/decimal.h>

#include <algorithm>
#include <chrono>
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

// When a module that makes columns is imported. -1: a Python error is set.
inline int ImportDatetime() {
  PyDateTime_IMPORT;
  return PyDateTimeAPI == nullptr ? -1 : 0;
}

// Whether `value` is of this very class of the standard library, in its C form: then its methods run no Python.
inline bool IsA(PyObject* value, std::string_view name) { return Py_TYPE(value)->tp_name == name; }

// A new reference to what `call` gives, or null. Values are borrowed here, and a collection could run Python that frees them.
template <typename Call>
PyObject* Undisturbed(Call call) {
  const bool collected = PyGC_Disable() != 0;
  PyObject* result = call();
  if (result == nullptr) PyErr_Clear();
  if (collected) PyGC_Enable();
  return result;
}

inline int64_t DaysOf(PyObject* date) {
  const auto day = std::chrono::year(PyDateTime_GET_YEAR(date)) / PyDateTime_GET_MONTH(date) / PyDateTime_GET_DAY(date);
  return std::chrono::sys_days(day).time_since_epoch().count();
}

// By how many seconds `moment` is ahead of UTC.
inline bool OffsetOf(PyObject* moment, int64_t* seconds) {
  PyObject* zone = PyDateTime_DATE_GET_TZINFO(moment);
  *seconds = 0;
  if (zone == Py_None || zone == PyDateTime_TimeZone_UTC) return true;
  if (!IsA(zone, "datetime.timezone") && !IsA(zone, "zoneinfo.ZoneInfo")) return false;
  PyObject* offset = Undisturbed([moment] { return PyObject_CallMethod(moment, "utcoffset", nullptr); });
  const bool whole = offset != nullptr && PyDelta_Check(offset) && PyDateTime_DELTA_GET_MICROSECONDS(offset) == 0;
  if (whole) *seconds = int64_t{PyDateTime_DELTA_GET_DAYS(offset)} * 86'400 + PyDateTime_DELTA_GET_SECONDS(offset);
  Py_XDECREF(offset);
  return whole;
}

inline bool MomentOf(PyObject* value, const arrow::TimestampType& type, int64_t* ticks) {
  int64_t offset = 0;
  if (!PyDateTime_CheckExact(value) || (PyDateTime_DATE_GET_TZINFO(value) == Py_None) != type.timezone().empty() || !OffsetOf(value, &offset)) return false;
  const int64_t minutes = (DaysOf(value) * 24 + PyDateTime_DATE_GET_HOUR(value)) * 60 + PyDateTime_DATE_GET_MINUTE(value);
  const int64_t us = (minutes * 60 + PyDateTime_DATE_GET_SECOND(value) - offset) * 1'000'000 + PyDateTime_DATE_GET_MICROSECOND(value);
  if (type.unit() == arrow::TimeUnit::NANO) return !__builtin_mul_overflow(us, 1000, ticks);
  const int64_t tick_us = type.unit() == arrow::TimeUnit::SECOND ? 1'000'000 : type.unit() == arrow::TimeUnit::MILLI ? 1000 : 1;
  *ticks = us / tick_us;
  return us % tick_us == 0;
}

inline bool DecimalOf(PyObject* value, const arrow::Decimal128Type& type, arrow::Decimal128* number) {
  PyObject* written = IsA(value, "decimal.Decimal") ? Undisturbed([value] { return PyObject_Str(value); }) : nullptr;
  std::string_view text;
  int32_t precision = 0, scale = 0;
  const bool read = written != nullptr && TextOf(written, &text) && text.size() <= arrow::Decimal128Type::kMaxPrecision &&
                    text.find_first_not_of("-.0123456789") == text.npos && arrow::Decimal128::FromString(text, number, &precision, &scale).ok();
  Py_XDECREF(written);
  if (!read || scale > type.scale() || std::max(precision, scale) - scale > type.precision() - type.scale()) return false;
  *number = number->IncreaseScaleBy(type.scale() - scale);
  return true;
}

template <typename Float>
bool FloatOf(PyObject* value, Float* number) {
  if (int64_t whole = 0; SignedOf(value, std::numeric_limits<Float>::digits, &whole)) {
    *number = static_cast<Float>(whole);
    return true;
  }
  if (!PyFloat_CheckExact(value)) return false;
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
      case Type::DATE32:
        return Numbers<int64_t>([](PyObject* value, int64_t* to) {
          if (PyDate_CheckExact(value)) *to = DaysOf(value);
          return PyDate_CheckExact(value);
        });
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
