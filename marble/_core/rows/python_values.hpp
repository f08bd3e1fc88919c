// Values of Python as those of Arrow's types.
//
// Ownership: what is returned is the caller's. Thread safety: all of it needs the GIL, and none of it gives that back: pyarrow's own
// conversion does so for each single value, and where threads wait for it each time costs two changes of threads.
// Invariants:
//   1. What is taken here is exactly what pyarrow would make of it; everything else is left to that, with its conversions and errors. So is what pyarrow
//      takes and marble refuses, such as a moment that would lose its microseconds, or that has a time zone where its column has none.
//   2. No Python error is left set by what is left to others.
#pragma once

#include <Python.h>

#include <datetime.h>

#include <arrow/type.h>
#include <arrow/util/decimal.h>

#include <algorithm>
#include <chrono>
#include <cstdint>
#include <limits>
#include <string_view>

// datetime.h keeps this pointer in a static variable of each translation unit. Inline functions are shared between units,
// so they need one variable for the whole library.
inline PyDateTime_CAPI* marble_datetime_api = nullptr;
#define PyDateTimeAPI marble_datetime_api

namespace marble {

// Whether `value` is of this very class of the standard library or numpy, in its C form: then its methods run no Python.
inline bool IsA(PyObject* value, std::string_view name) { return Py_TYPE(value)->tp_name == name; }

// What `take` says of `value` as an int of Python, if it is one of numpy: who goes through an array or a DataFrame has these.
template <typename Take>
bool OfNumpy(PyObject* value, Take take) {
  const std::string_view name = Py_TYPE(value)->tp_name;
  if (PyType_HasFeature(Py_TYPE(value), Py_TPFLAGS_HEAPTYPE) || !(name.starts_with("numpy.int") || name.starts_with("numpy.uint"))) return false;
  PyObject* whole = PyNumber_Index(value);
  if (whole == nullptr) PyErr_Clear();
  const bool taken = whole != nullptr && take(whole);
  Py_XDECREF(whole);
  return taken;
}

// A signed number of at most `bits`; false if it is none.
inline bool SignedOf(PyObject* value, int64_t bits, int64_t* number) {
  if (!PyLong_CheckExact(value)) return OfNumpy(value, [&](PyObject* whole) { return SignedOf(whole, bits, number); });
  int overflow = 0;
  *number = PyLong_AsLongLongAndOverflow(value, &overflow);
  return overflow == 0 && (bits == 64 || (*number >> (bits - 1)) == (*number < 0 ? -1 : 0));
}

// The same without a sign.
inline bool UnsignedOf(PyObject* value, int64_t bits, uint64_t* number) {
  if (!PyLong_CheckExact(value)) return OfNumpy(value, [&](PyObject* whole) { return UnsignedOf(whole, bits, number); });
  *number = PyLong_AsUnsignedLongLong(value);
  if (*number == std::numeric_limits<uint64_t>::max() && PyErr_Occurred() != nullptr) {
    PyErr_Clear();
    return false;
  }
  return bits == 64 || *number >> bits == 0;
}

// Text as UTF-8, which lives as long as `value`; false if it is none.
inline bool TextOf(PyObject* value, std::string_view* text) {
  if (!PyUnicode_CheckExact(value)) return false;
  Py_ssize_t size = 0;
  const char* data = PyUnicode_AsUTF8AndSize(value, &size);
  if (data == nullptr) {
    PyErr_Clear();
    return false;
  }
  *text = {data, static_cast<size_t>(size)};
  return true;
}

// Not what else lets its bytes be seen: a number of numpy does, and is none.
inline bool BytesOf(PyObject* value, std::string_view* bytes) {
  if (!PyBytes_CheckExact(value)) return false;
  *bytes = {PyBytes_AS_STRING(value), static_cast<size_t>(PyBytes_GET_SIZE(value))};
  return true;
}

// When a module that takes values is imported. -1: a Python error is set.
inline int ImportDatetime() {
  PyDateTimeAPI = static_cast<PyDateTime_CAPI*>(PyCapsule_Import(PyDateTime_CAPSULE_NAME, 0));
  return PyDateTimeAPI == nullptr ? -1 : 0;
}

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

inline bool DayOf(PyObject* value, int64_t* days) {
  if (PyDate_CheckExact(value)) *days = DaysOf(value);
  return PyDate_CheckExact(value);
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

}  // namespace marble
