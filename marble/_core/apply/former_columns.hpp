// Small changes in former columns of their table, brought into the present ones before they go into the log: from there on they are as any others.
//
// Ownership: what stays as it is is shared. Thread safety: pure.
// Invariant: what is returned does what the change would have done as it came (`carried` and `renamed` of marble/model/alteration.py). Anything else is
// an error, and Python proposes it as it came.
#pragma once

#include <memory>
#include <numeric>
#include <utility>
#include <vector>

#include "rows/aligned.hpp"
#include "apply/change_parts.hpp"
#include "lsm/column_mapping.hpp"
#include "rows/plain_table.hpp"

namespace marble {

inline Result<std::shared_ptr<RecordBatch>> MapRows(const ColumnMapping& mapping, const std::shared_ptr<Schema>& schema, const RecordBatch& rows) {
  ARROW_ASSIGN_OR_RAISE(auto columns, MapColumns(mapping, *schema, rows.column_data(), rows.num_rows(), nullptr));
  return RecordBatch::Make(schema, rows.num_rows(), std::move(columns));
}

// `rows`, as somebody gives them for `table`, in its columns.
inline Result<std::shared_ptr<RecordBatch>> Carried(const PlainTable& table, std::shared_ptr<RecordBatch> rows) {
  const FormerColumns* former = table.former.get();
  if (former == nullptr) return rows;
  ARROW_ASSIGN_OR_RAISE(rows, AlignedBatch(std::move(rows)));
  if (rows->num_rows() > former->rows_max || !former->table.Fits(*rows)) return Status::Invalid("rows that are not for here");
  return MapRows({former->places, former->defaults}, table.schema, *rows);
}

// Makes a part that is for the former columns of `table` one for `table`.
inline Status Carry(const PlainTable& table, ChangePart* part) {
  const auto& [written, places, defaults, rows_max] = *table.former;
  part->table = table.id;
  if (part->kind == kDeleteRange) return Status::OK();
  ARROW_ASSIGN_OR_RAISE(auto rows, RowsOf(*part, written));
  for (std::string& name : part->columns) {
    const auto found = std::ranges::find(places, written.schema->GetFieldIndex(name));
    if (found == places.end()) return Status::Invalid("column ", name, " has been dropped");
    name = table.schema->field(static_cast<int>(found - places.begin()))->name();
  }
  if (part->kind == kWrite) {
    ARROW_ASSIGN_OR_RAISE(rows, Carried(table, std::move(rows)));
  } else {
    ColumnMapping same{std::vector<int>(static_cast<size_t>(rows->num_columns())), nullptr};
    std::iota(same.from.begin(), same.from.end(), 0);
    ARROW_ASSIGN_OR_RAISE(const auto schema, SchemaOf(*part, table));
    ARROW_ASSIGN_OR_RAISE(rows, MapRows(same, schema, *rows));
  }
  return EncodePayload(*rows).Value(&part->payload);
}

// The `payload` of a transaction of `kind` with all its parts for present columns. `find` gives the table that a part is for, or null.
template <typename Find>
Result<std::shared_ptr<Buffer>> CarriedParts(uint8_t kind, std::shared_ptr<Buffer> payload, Find find) {
  ARROW_ASSIGN_OR_RAISE(auto parts, PartsOf(kind, 0, std::move(payload)));
  for (ChangePart& part : parts) {
    const PlainTable* table = find(part.table);
    if (table == nullptr) return Status::Invalid("a table that is not for here");
    if (table->former != nullptr) ARROW_RETURN_NOT_OK(Carry(*table, &part));
  }
  return EncodeParts(parts, kind != kTransaction);
}

}  // namespace marble
