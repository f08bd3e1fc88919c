// Python's values as rows and keys of plain tables (plain_table.hpp), where nothing has to be decided.
//
// Ownership, thread safety and invariants: head of python_values.hpp. A null result: others are to look at it, who say what is wrong, if something is.
#pragma once

#include "apply/change_parts.hpp"
#include "rows/python_columns.hpp"

namespace marble {

using BatchResult = arrow::Result<std::shared_ptr<arrow::RecordBatch>>;

// Columns of one row or of several keys, as they are put together.
class ValueColumns {
 public:
  // False: it is left to others.
  arrow::Result<bool> AddAll(const std::shared_ptr<arrow::Field>& field, Values values) {
    ARROW_ASSIGN_OR_RAISE(auto column, ColumnOf(values, field->type()));
    return columns_.emplace_back(std::move(column)) != nullptr;
  }
  arrow::Result<bool> AddOne(const std::shared_ptr<arrow::Field>& field, PyObject* value) { return AddAll(field, {&value, 1}); }
  void Add(std::shared_ptr<arrow::ArrayData> column) { columns_.push_back(std::move(column)); }
  std::shared_ptr<arrow::RecordBatch> Finish(std::shared_ptr<arrow::Schema> schema) {
    const int64_t rows = columns_.front()->length;
    return arrow::RecordBatch::Make(std::move(schema), rows, std::move(columns_));
  }

 private:
  arrow::ArrayDataVector columns_;
};

// The value that `row`, a dict, has for the column `name`; null if there is none.
inline PyObject* ValueOf(PyObject* row, PyObject* name) {
  PyObject* value = PyDict_GetItemWithError(row, name);
  if (value == nullptr) PyErr_Clear();
  return value;
}

// The row that a dict says, if it has all columns that a writer must give, whose `names` these are.
inline BatchResult RowOfDict(const PlainTable& table, PyObject* names, PyObject* row) {
  const int count = table.schema->num_fields();
  Py_ssize_t unknown = PyDict_GET_SIZE(row);
  ValueColumns columns;
  for (int i = 0; i < count; ++i) {
    PyObject* value = ValueOf(row, PyTuple_GET_ITEM(names, i));
    if (value == nullptr) {
      const int place = table.lacking == nullptr ? -1 : table.lacking->schema()->GetFieldIndex(table.schema->field(i)->name());
      if (place < 0) return nullptr;
      columns.Add(table.lacking->column_data(place));
      continue;
    }
    ARROW_ASSIGN_OR_RAISE(const bool added, columns.AddOne(table.schema->field(i), value));
    if (!added) return nullptr;
    --unknown;
  }
  if (unknown != 0) return nullptr;
  auto batch = columns.Finish(table.schema);
  return table.Holds(*batch) ? batch : nullptr;
}

// Adds keys, each the value itself where the key has one column, else a tuple.
inline arrow::Result<bool> AddKeys(const PlainTable& table, Values keys, ValueColumns* columns) {
  if (table.key.size() == 1) return columns->AddAll(table.schema->field(table.key.front()), keys);
  if (!std::ranges::all_of(keys, [&](PyObject* key) { return PyTuple_CheckExact(key) && ItemsOf(key).size() == table.key.size(); })) return false;
  std::vector<PyObject*> values(keys.size());
  for (size_t i = 0; i < table.key.size(); ++i) {
    std::ranges::transform(keys, values.begin(), [i](PyObject* key) { return ItemsOf(key)[i]; });
    ARROW_ASSIGN_OR_RAISE(const bool added, columns->AddAll(table.schema->field(table.key[i]), values));
    if (!added) return false;
  }
  return true;
}

// One key, or a list of keys, as a batch of the key's columns, which has `schema`.
inline BatchResult KeysOf(const PlainTable& table, const std::shared_ptr<arrow::Schema>& schema, PyObject* keys) {
  ValueColumns columns;
  ARROW_ASSIGN_OR_RAISE(const bool added, AddKeys(table, PyList_CheckExact(keys) ? ItemsOf(keys) : Values(&keys, 1), &columns));
  if (!added) return nullptr;
  auto batch = columns.Finish(schema);
  return table.HoldsKeys(*batch) ? batch : nullptr;
}

// Whether values of `type`, which are looked at here, can be larger or smaller than others.
inline bool HasOrder(const arrow::DataType& type) { return type.id() != arrow::Type::BOOL && type.id() != arrow::Type::LIST; }

// One key, and behind it `values`, a dict by columns, with which a condition of `kind` compares its row, or which an addition adds to it.
inline BatchResult AskedOf(const PlainTable& table, uint8_t kind, PyObject* key, PyObject* values) {
  ChangePart part{kind, table.id, nullptr};
  PyObject *name, *value;
  for (Py_ssize_t at = 0; PyDict_Next(values, &at, &name, &value);) {
    std::string_view text;
    // Null equals null, and is no number nor bound.
    if (!TextOf(name, &text) || (value == Py_None && kind != kEquals)) return nullptr;
    if (table.IsKey(table.schema->GetFieldIndex(part.columns.emplace_back(text)))) return nullptr;
  }
  const auto schema = SchemaOf(part, table);
  if (part.columns.empty() || !schema.ok()) return nullptr;
  ValueColumns columns;
  ARROW_ASSIGN_OR_RAISE(bool added, AddKeys(table, {&key, 1}, &columns));
  auto place = static_cast<int>(table.key.size());
  for (Py_ssize_t at = 0; added && PyDict_Next(values, &at, &name, &value); ++place) {
    const auto& field = (*schema)->field(place);
    if (kind != kEquals && !HasOrder(*field->type())) return nullptr;
    ARROW_ASSIGN_OR_RAISE(added, columns.AddOne(field, value));
  }
  if (!added) return nullptr;
  auto batch = columns.Finish(*schema);
  return table.HoldsKeys(*batch) ? batch : nullptr;
}

}  // namespace marble
