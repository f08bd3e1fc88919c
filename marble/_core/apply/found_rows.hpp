// What a table has for some keys, where it lies.
//
// Ownership: a row borrows its source. Thread safety: pure.
#pragma once

#include <arrow/record_batch.h>

#include <memory>
#include <utility>
#include <vector>

#include "lsm/gather.hpp"

namespace marble {

struct FoundRow {
  const Source* source = nullptr;  // null: there is no row
  uint32_t row = 0;
};

// `rows`, which entry `index` has written.
inline Source SourceOf(const arrow::RecordBatch& rows, uint64_t index = 0) {
  Source source;
  source.rows = rows.num_rows();
  source.index = index;
  for (const auto& column : rows.column_data()) AddColumn(&source, column);
  return source;
}

inline RowPlan PlanOf(const std::vector<FoundRow>& rows) {
  RowPlan plan;
  for (const auto& [source, row] : rows) {
    if (plan.sources.empty() || plan.sources.back() != source) plan.sources.push_back(source);
    plan.rows.push_back({static_cast<uint32_t>(plan.sources.size() - 1), row});
  }
  plan.FindSpans();
  return plan;
}

// A copy of these rows, with nulls in the place of those that are not there.
inline arrow::Result<std::shared_ptr<arrow::RecordBatch>> GatherRows(const std::shared_ptr<arrow::Schema>& schema, const std::vector<FoundRow>& rows) {
  const RowPlan plan = PlanOf(rows);
  arrow::ArrayDataVector columns;
  for (int column = 0; column < schema->num_fields(); ++column) {
    ARROW_ASSIGN_OR_RAISE(columns.emplace_back(), GatherColumn(plan, column, schema->field(column)->type(), /*share=*/false));
  }
  return arrow::RecordBatch::Make(schema, std::ssize(rows), std::move(columns));
}

inline int64_t AboutBytes(const arrow::RecordBatch& rows) {
  int64_t bytes = 0;
  for (const auto& column : rows.column_data()) bytes += AboutBytes(*column);
  return bytes;
}

}  // namespace marble
