// Values of Python as those of Arrow's types.
//
// Ownership: what is returned is the caller's. Thread safety: all of it needs the GIL, and none of it gives that back: pyarrow's own
// conversion does so for each single value, and where threads wait for it each time costs two changes of threads.
// Invariants:
//   1. What is taken here is exactly what pyarrow would make of it; everything else is left to that, with its conversions and errors.
//   2. No Python error is left set by what is left to others.
#pragma once

#include <Python.h>

#include <cstdint>
#include <limits>
#include <string_view>

namespace marble {

// A signed number of at most `bits`; false if it is none.
inline bool SignedOf(PyObject* value, int64_t bits, int64_t* number) {
  if (!PyLong_CheckExact(value)) return false;
  int overflow = 0;
  *number = PyLong_AsLongLongAndOverflow(value, &overflow);
  return overflow == 0 && (bits == 64 || (*number >> (bits - 1)) == (*number < 0 ? -1 : 0));
}

// The same without a sign.
inline bool UnsignedOf(PyObject* value, int64_t bits, uint64_t* number) {
  if (!PyLong_CheckExact(value)) return false;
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

}  // namespace marble
