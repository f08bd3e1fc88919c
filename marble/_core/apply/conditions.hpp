// Where a condition of a transaction does not hold, as marble/lsm/conditions.py finds it.
//
// Ownership: nothing is kept. Thread safety: pure.
// Invariant: no breach: the condition holds. A breach of one that `IsExact`: it does not, and this is the breach that conditions.py tells of.
#pragma once

#include <algorithm>
#include <optional>
#include <vector>

#include "apply/adjustments.hpp"
#include "apply/change_parts.hpp"
#include "apply/found_rows.hpp"

namespace marble {

struct Breach {
  size_t key = 0;
  int column = -1;  // of those that are compared; below 0: it is about the row itself
};

// `asked`: the keys of `part`, and behind them the values that it names. `there`: their rows.
inline std::optional<Breach> FindBreach(const ChangePart& part, const PlainTable& table, const RecordBatch& asked, const std::vector<FoundRow>& there) {
  for (size_t key = 0; key < there.size(); ++key) {
    if ((there[key].source == nullptr) != (part.kind == kAbsent)) return Breach{key};
  }
  for (size_t key = 0; key < there.size(); ++key) {
    const auto& [source, row] = there[key];
    if (part.kind == kUnchanged && source->IndexOf(row) > part.since) return Breach{key};
    for (size_t column = 0; column < part.columns.size(); ++column) {
      const int place = static_cast<int>(table.key.size() + column);
      const auto& values = source->columns[static_cast<size_t>(table.schema->GetFieldIndex(part.columns[column]))];
      const auto at = static_cast<int64_t>(key);
      const bool holds = part.kind == kEquals ? arrow::MakeArray(values)->RangeEquals(row, row + 1, at, *asked.column(place))
                                              : IsWithin(part.kind == kAtLeast, *values, row, *asked.column_data(place), at);
      if (!holds) return Breach{key, static_cast<int>(column)};
    }
  }
  return std::nullopt;
}

// Whether all values that `part` names are compared here as they are there. NaN is not, nor are bounds of what is no number.
inline bool IsExact(const ChangePart& part, const PlainTable& table) {
  return part.others.empty() && std::ranges::all_of(part.columns, [&](const std::string& name) {
    const auto type = table.schema->GetFieldByName(name)->type();
    if (part.kind == kEquals) return !arrow::is_floating(type->id()) && !arrow::is_nested(type->id());
    return ForAmounts(*type, false, [](auto) { return true; });
  });
}

}  // namespace marble
