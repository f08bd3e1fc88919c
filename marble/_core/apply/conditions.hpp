// Evaluates the conditions of a transaction. marble/model/conditions.py defines them.
//
// Thread safety: owned by the applying thread.
// Invariants:
//  1. The result does not depend on where rows are stored. So it uses the log index of a row, but never that of a tombstone.
//  2. No size of the stored rows refuses a condition.
#pragma once

#include <arrow/compare.h>

#include <numeric>
#include <optional>
#include <string>
#include <unordered_map>
#include <utility>
#include <vector>

#include "apply/row_lookup.hpp"

namespace marble {

// Returns the first of `stored` whose `column` is not as a condition of `kind` demands, or their number. `wanted` has their values from row `first` on.
inline size_t FirstMismatch(uint8_t kind, std::span<const FoundRow> stored, size_t column, const arrow::ArrayData& wanted, size_t first) {
  const ColumnView view = ViewColumn(wanted);
  const auto search = [&](auto holds) {
    size_t i = 0;
    for (; i < stored.size(); ++i) {
      const auto row = static_cast<uint32_t>(first + i);
      const bool has_value = stored[i].IsValid(column), wants_value = wanted.IsValid(row);
      // Null equals null, and is within no bound.
      if (has_value && wants_value ? !holds(stored[i], row) : kind != kEquals || has_value != wants_value) break;
    }
    return i;
  };
  const auto found = ForOrdered(*wanted.type, std::optional<size_t>(), [&](auto read) -> std::optional<size_t> {
    return search([&](FoundRow each, uint32_t row) {
      const auto value = read(each.view(column), each.row), other = read(view, row);
      if (kind != kEquals) return kind == kAtLeast ? value >= other : value <= other;
      if constexpr (std::is_floating_point_v<decltype(value)>) {
        if (std::isnan(value)) return std::isnan(other);
      }
      return value == other;
    });
  });
  if (found) return *found;
  const auto options = arrow::EqualOptions::Defaults().nans_equal(true);
  const auto values = arrow::MakeArray(wanted.Copy());
  const Source* source = nullptr;
  std::shared_ptr<arrow::Array> array;
  return search([&](FoundRow each, uint32_t row) {
    if (std::exchange(source, each.source) != each.source) array = arrow::MakeArray(source->columns[column]);
    return arrow::ArrayRangeEquals(*array, *values, each.row, each.row + 1, row, options);
  });
}

class ConditionCheck {
 public:
  ConditionCheck(const ChangePart& part, WritableTable* table, EntryContext* context)
      : part_(part), table_(table), context_(context), since_(context->WrittenSince(table->origin, part.since)) {}

  // A missing or unwanted row is reported before a value that does not match.
  Status Run() {
    ARROW_RETURN_NOT_OK(asked_.Read(part_, *table_, context_));
    ARROW_RETURN_NOT_OK(asked_.ResolveColumns(part_, *table_, context_));
    if (table_->readable && !asked_.Within(table_->readable->lower, table_->readable->upper)) return context_->Refuse({"moved"});
    std::vector<uint32_t> all(static_cast<size_t>(asked_.keys->rows));
    std::iota(all.begin(), all.end(), 0);
    RowLookup lookup(table_, asked_, all, context_);
    lookup.IncludeOwnWrites();
    ARROW_RETURN_NOT_OK(lookup.FindInMemory());
    const bool dated = part_.kind == kUnchanged && since_ < table_->layers->last_index;
    for (size_t first = 0; first < all.size(); first = lookup.resolved()) {
      if (!lookup.done()) ARROW_RETURN_NOT_OK(lookup.ReadFiles(asked_.columns, dated));
      const auto stored = std::span(lookup.rows).subspan(first, lookup.resolved() - first);
      const auto wrong = std::ranges::find(stored, part_.kind == kAbsent, &FoundRow::exists);
      if (wrong != stored.end()) return Fail({"condition_failed"}, first + static_cast<size_t>(wrong - stored.begin()));
      if (!violation_) FindViolation(stored, first);
      lookup.DropCopies();
    }
    if (part_.kind == kUnchanged && part_.since < context_->dated_from) return Fail({.code = "undated", .number = context_->dated_from}, 0);
    return violation_ ? Fail(violation_->first, violation_->second) : Status::OK();
  }

 private:
  // `stored` are the rows of the keys from `first` on.
  void FindViolation(std::span<const FoundRow> stored, size_t first) {
    for (size_t i = 0; part_.kind == kUnchanged && i < stored.size() && !violation_; ++i) {
      const uint64_t written = stored[i].source->IndexOf(stored[i].row);
      if (written > since_) violation_ = {{.code = "condition_failed", .number = written}, first + i};
    }
    for (size_t i = 0; i < asked_.columns.size(); ++i) {
      const auto& wanted = *asked_.rows->column_data()[asked_.key_columns.size() + i];
      const size_t mismatch = FirstMismatch(part_.kind, stored, static_cast<size_t>(asked_.columns[i]), wanted, first);
      if (mismatch == stored.size()) continue;
      violation_ = {{.code = "condition_failed", .column = static_cast<int>(i)}, first + mismatch};
      stored = stored.first(mismatch);  // A later column counts only in an earlier row.
    }
  }

  // Refuses with the key in row `position` of the condition, and its stored row.
  Status Fail(Refusal why, size_t position) {
    const uint32_t key[] = {static_cast<uint32_t>(position)};
    RowLookup lookup(table_, asked_, key, context_);
    lookup.IncludeOwnWrites();
    ARROW_RETURN_NOT_OK(lookup.FindInMemory());
    if (!lookup.done()) ARROW_RETURN_NOT_OK(lookup.ReadWholeRows());
    why.given = asked_.rows->Slice(key[0], 1);
    if (lookup.rows[0].exists()) {
      ARROW_ASSIGN_OR_RAISE(why.stored, lookup.Gather(lookup.rows, key));
    }
    return context_->Refuse(std::move(why));
  }

  const ChangePart& part_;
  WritableTable* const table_;
  EntryContext* const context_;
  const uint64_t since_;
  PartRows asked_;
  std::optional<std::pair<Refusal, size_t>> violation_;  // and the row of the condition
};

// The leases that have been granted, for conditions on them. marble/model/leases.py grants them.
struct LeaseTable {
  struct Grant {
    uint64_t token = 0, until_us = 0;
  };
  PlainTable table;  // LEASES
  std::unordered_map<std::string, Grant> grants;

  // Refuses unless each lease that `part` names is held with the token that it demands.
  Status Check(const ChangePart& part, EntryContext* context) const noexcept {
    return Guarded([&]() -> Status {
      ARROW_ASSIGN_OR_RAISE(const auto rows, OrMalformed(DecodeRows(part, table), context));
      if (part.columns.size() != 1 || part.columns[0] != "token") return context->Refuse({"no_lease_token"});
      const Source source = SourceOf(*rows);
      for (FoundRow each{&source, 0}; each.row < source.rows; ++each.row) {
        const std::string name(BytesAt<int32_t>(each.view(0), each.row));
        const auto grant = grants.find(name);
        const bool held = grant != grants.end() && context->time_us < grant->second.until_us;
        if (!held || !each.IsValid(1) || NumberAt<uint64_t>(each.view(1), each.row) != grant->second.token) {
          return context->Refuse({.code = "lease_lost", .text = name});
        }
      }
      return Status::OK();
    });
  }
};

}  // namespace marble
