// One row as Python's objects, from a batch that has just been decoded.
//
// Ownership: what is returned is the caller's. Thread safety: it needs the GIL, and gives that back only for a time zone that is new.
#pragma once

#include "lsm/gather.hpp"
#include "lsm/point.hpp"

namespace marble {

// A dict by `names`, a list. Null without a Python error: it is left to others.
inline PyObject* FirstRow(const arrow::RecordBatch& batch, PyObject* names) {
  Source source;
  source.rows = batch.num_rows();
  for (const auto& column : batch.column_data()) {
    if (!column->child_data.empty()) return nullptr;
    AddColumn(&source, column);
  }
  PyObject* row = source.rows == 0 ? nullptr : PyDict_New();
  for (int i = 0; row != nullptr && i < batch.num_columns(); ++i) {
    PyObject* value = PointValue(*batch.column_data(i)->type, source, i, 0);
    if (value == nullptr || PyDict_SetItem(row, PyList_GET_ITEM(names, i), value) < 0) Py_CLEAR(row);
    Py_XDECREF(value);
  }
  return row;
}

}  // namespace marble
