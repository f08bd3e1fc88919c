// Rows of changes, as who follows a table gets them: what was written or deleted, and behind it what happened, where, and to which key
// (marble/model/changes.py).
//
// Ownership: columns are shared. Thread safety: pure.
#pragma once

#include <memory>
#include <string>
#include <utility>

#include "arrow/api.h"
#include "rows/key_codec.hpp"
#include "rows/null_column.hpp"

namespace marble {

inline arrow::Result<std::shared_ptr<arrow::Array>> KeysAsArray(const KeyCodec& codec, const arrow::RecordBatch& rows) {
  arrow::ArrayVector columns;
  for (const auto& field : codec.schema()->fields()) columns.push_back(rows.GetColumnByName(field->name()));
  std::shared_ptr<const KeyColumn> keys;
  ARROW_RETURN_NOT_OK(codec.Encode(*arrow::RecordBatch::Make(codec.schema(), rows.num_rows(), std::move(columns)), &keys));
  arrow::BinaryBuilder builder;
  ARROW_RETURN_NOT_OK(builder.Reserve(keys->rows));
  ARROW_RETURN_NOT_OK(builder.ReserveData(static_cast<int64_t>(keys->total)));
  for (int64_t row = 0; row < keys->rows; ++row) builder.UnsafeAppend(keys->data(row), static_cast<int32_t>(keys->size(row)));
  return builder.Finish();
}

// Rows of `schema`: the columns of `rows` that it has, `before` if there is one, and what happened. Columns that `rows` lacks are null.
inline arrow::Result<std::shared_ptr<arrow::RecordBatch>> ChangeRows(const KeyCodec& codec, const std::shared_ptr<arrow::Schema>& schema,
                                                                     const arrow::RecordBatch& rows,
                                                                     const std::shared_ptr<arrow::Array>& before,
                                                                     const std::string& operation,
                                                                     const std::shared_ptr<arrow::Array>& indexes) {
  constexpr int kBehind = 4;
  const int64_t count = rows.num_rows();
  const int own = schema->num_fields() - kBehind - (before == nullptr ? 0 : 1);
  arrow::ArrayVector columns;
  for (int i = 0; i < own; ++i) {
    columns.push_back(rows.GetColumnByName(schema->field(i)->name()));
    if (columns.back() != nullptr) continue;
    ARROW_ASSIGN_OR_RAISE(const auto nulls, NullColumn(schema->field(i)->type(), count));
    columns.back() = arrow::MakeArray(nulls);
  }
  if (before != nullptr) columns.push_back(before);
  ARROW_ASSIGN_OR_RAISE(auto operations, arrow::MakeArrayFromScalar(arrow::StringScalar(operation), count));
  ARROW_ASSIGN_OR_RAISE(auto keys, KeysAsArray(codec, rows));
  ARROW_ASSIGN_OR_RAISE(auto ends, arrow::MakeArrayOfNull(arrow::binary(), count));
  for (auto& column : {std::move(operations), indexes, std::move(keys), std::move(ends)}) columns.push_back(column);
  return arrow::RecordBatch::Make(schema, count, std::move(columns));
}

}  // namespace marble
