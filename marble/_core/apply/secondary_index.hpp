// The entries of a secondary index for one memtable. marble/lsm/indexes.py has the rules.
//
// Thread safety: owned by the applying thread.
#pragma once

#include <cmath>
#include <memory>
#include <vector>

#include "apply/found_rows.hpp"
#include "apply/values.hpp"
#include "lsm/memtable.hpp"
#include "rows/row_rules.hpp"

namespace marble {

struct SecondaryIndex {
  static constexpr int64_t kEntryBytes = 48;  // about what an entry takes in memory, besides its row

  std::shared_ptr<MemtableCore> entries;
  std::vector<int> columns;  // of the table: the indexed ones, then the rest of the key

  // Adds an entry for each of `rows` that has no null or NaN in the indexed columns. Returns their number.
  arrow::Result<int64_t> Add(const arrow::RecordBatch& rows, uint64_t index) const {
    arrow::ArrayDataVector values;
    for (const int column : columns) values.push_back(rows.column_data(column));
    auto batch = arrow::RecordBatch::Make(entries->layout().schema, rows.num_rows(), values);
    bool are_keys = true;
    for (size_t i = 0; i < values.size(); ++i) are_keys &= !BreaksKey(*values[i], IsNullable(i));
    if (!are_keys) {
      const Source source = SourceOf(*batch);
      std::vector<FoundRow> kept;
      for (FoundRow each{&source, 0}; each.row < source.rows; ++each.row) {
        if (IsOrdered(each)) kept.push_back(each);
      }
      if (kept.empty()) return 0;
      ARROW_ASSIGN_OR_RAISE(batch, GatherRows(batch->schema(), kept));
    }
    ARROW_RETURN_NOT_OK(entries->Upsert(*batch, index));
    return batch->num_rows();
  }

 private:
  bool IsNullable(size_t column) const { return entries->layout().codec->parts()[column].nullable; }
  bool IsOrdered(FoundRow each) const {
    for (size_t column = 0; column < each.source->columns.size(); ++column) {
      const auto type = each.source->columns[column]->type->id();
      if (!each.IsValid(column) && IsNullable(column)) continue;
      if (!each.IsValid(column)) return false;
      if (type == arrow::Type::FLOAT && std::isnan(NumberAt<float>(each.view(column), each.row))) return false;
      if (type == arrow::Type::DOUBLE && std::isnan(NumberAt<double>(each.view(column), each.row))) return false;
    }
    return true;
  }
};

}  // namespace marble
