// Arrow's dates and timestamps as Python's objects: pyarrow's `as_py` takes several times as long as a look-up.
//
// Ownership: what is returned is the caller's. Thread safety: all of it needs the GIL, and comes after `ImportDatetime`.
// Invariant: a value is just what `as_py` gives. Null, without a Python error: it is left to that.
#pragma once

#include <chrono>
#include <cstdint>
#include <string>

#include "rows/python_values.hpp"

namespace marble {

// Without the first and the last day that Python has: a time zone may lead beyond them.
constexpr int64_t kFirstDay = -719'161, kLastDay = 2'932'895;

inline std::chrono::year_month_day CalendarDay(int64_t days) { return std::chrono::sys_days(std::chrono::days(days)); }

inline PyObject* PythonDate(int64_t days) noexcept {
  if (days < kFirstDay || days > kLastDay) return nullptr;
  const auto day = CalendarDay(days);
  return PyDate_FromDate(int{day.year()}, static_cast<int>(unsigned{day.month()}), static_cast<int>(unsigned{day.day()}));
}

// Borrowed, for as long as the program runs. Null, with a Python error: there is no such zone.
inline PyObject* ZoneNamed(const std::string& name) noexcept {
  static PyObject* const known = PyDict_New();
  if (known == nullptr) return PyErr_NoMemory();
  if (PyObject* zone = PyDict_GetItemString(known, name.c_str())) return zone;
  PyObject* library = PyImport_ImportModule("pyarrow.lib");
  PyObject* made = library == nullptr ? nullptr : PyObject_CallMethod(library, "string_to_tzinfo", "s", name.c_str());
  PyObject* key = made == nullptr ? nullptr : PyUnicode_FromString(name.c_str());
  PyObject* zone = key == nullptr ? nullptr : PyDict_SetDefault(known, key, made);  // Another thread may have been faster.
  for (PyObject* each : {library, made, key}) Py_XDECREF(each);
  return zone;
}

// Nanoseconds are for pandas, where that is installed.
inline PyObject* PythonMoment(const arrow::TimestampType& type, int64_t value) noexcept {
  if (type.unit() == arrow::TimeUnit::NANO) return nullptr;
  const int64_t per_second = type.unit() == arrow::TimeUnit::SECOND ? 1 : type.unit() == arrow::TimeUnit::MILLI ? 1000 : 1'000'000;
  const int64_t per_day = per_second * 86'400, days = value / per_day - (value % per_day < 0);
  if (days < kFirstDay || days > kLastDay) return nullptr;
  PyObject* zone = type.timezone().empty() ? Py_None : ZoneNamed(type.timezone());
  if (zone == nullptr) {
    if (PyErr_ExceptionMatches(PyExc_Exception)) PyErr_Clear();
    return nullptr;
  }
  const auto day = CalendarDay(days);
  const int64_t rest = value - days * per_day;
  const auto seconds = static_cast<int>(rest / per_second), us = static_cast<int>(rest % per_second * (1'000'000 / per_second));
  PyObject* moment = PyDateTimeAPI->DateTime_FromDateAndTime(int{day.year()}, static_cast<int>(unsigned{day.month()}), static_cast<int>(unsigned{day.day()}),
                                                             seconds / 3600, seconds / 60 % 60, seconds % 60, us, zone, PyDateTimeAPI->DateTimeType);
  if (moment != nullptr && zone != Py_None) Py_SETREF(moment, PyObject_CallMethod(zone, "fromutc", "O", moment));
  return moment;
}

}  // namespace marble
