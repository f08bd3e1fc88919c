// Executes one part of a data entry on one table. To add a kind of operation, allow it in `MayHave` and add a case to `ExecutePart`.
//
// Thread safety: owned by the applying thread.
// Invariant: a part sees the effects of all parts before it. After an error the caller rolls the table back.
#pragma once

#include <memory>
#include <optional>
#include <utility>
#include <vector>

#include "apply/conditions.hpp"
#include "apply/merge_operators.hpp"
#include "apply/range_check.hpp"
#include "apply/range_delete.hpp"
#include "apply/row_lookup.hpp"

namespace marble {

// Each operation returns the number of rows that it wrote, or that existed and were deleted.
class Operation {
 public:
  Operation(const ChangePart& part, WritableTable* table, EntryContext* context)
      : part_(part), target_(*table), table_(table->table), context_(context), keeps_before_(table->keeps_before && !context->dry_run) {}

  Result<int64_t> Write() {
    ARROW_RETURN_NOT_OK(given_.Read(part_, target_, context_));
    ARROW_ASSIGN_OR_RAISE(auto rows, table_.expiry.Stamp(given_.rows, context_->time_us));
    if (table_.appends) {
      rows = Numbered(*rows);
    } else if (!table_.operators.empty()) {
      ARROW_ASSIGN_OR_RAISE(rows, Merge(*rows));
    } else if (keeps_before_) {
      const KeyGroups groups(*given_.keys);
      RowLookup lookup(&target_, given_, groups.firsts, context_);
      lookup.IncludeOwnWrites();
      ARROW_RETURN_NOT_OK(lookup.FindInMemory());
      ARROW_RETURN_NOT_OK(KeepBefore(groups, &lookup, rows.get()));
    }
    ARROW_RETURN_NOT_OK(Put(std::move(rows)));
    return given_.rows->num_rows();
  }

  Result<int64_t> Delete() {
    ARROW_RETURN_NOT_OK(given_.Read(part_, target_, context_));
    const KeyGroups groups(*given_.keys);
    RowLookup lookup(&target_, given_, groups.firsts, context_);
    if (target_.keeps_before) lookup.IncludeOwnWrites();
    ARROW_RETURN_NOT_OK(lookup.FindInMemory());
    if (keeps_before_) ARROW_RETURN_NOT_OK(KeepBefore(groups, &lookup, nullptr));
    while (!lookup.done()) ARROW_RETURN_NOT_OK(lookup.ReadFiles({}));
    const int64_t deleted = std::ranges::count_if(lookup.rows, &FoundRow::exists);
    ARROW_RETURN_NOT_OK(target_.Delete(given_.rows, given_.keys, context_->index));
    return deleted;
  }

  Result<int64_t> DeleteRange() {
    ARROW_ASSIGN_OR_RAISE(KeyRange range, OrMalformed(DecodeRange(part_), context_));
    if (!context_->owns_locks && target_.locks.Conflicts(range)) return context_->Refuse({"locked"});
    if (table_.lower && !KeyRange{*table_.lower, table_.upper}.Covers(range)) return context_->Refuse({"moved"});
    return RangeDelete(std::move(range), &target_, context_).Run(keeps_before_);
  }

  // Deletes those of the keys whose rows have expired. The others were written or deleted after the leader had found them.
  Result<int64_t> Expire() {
    ARROW_RETURN_NOT_OK(given_.Read(part_, target_, context_));
    const KeyGroups groups(*given_.keys);
    RowLookup lookup(&target_, given_, groups.firsts, context_);
    ARROW_RETURN_NOT_OK(lookup.FindInMemory());
    if (keeps_before_) {
      ARROW_ASSIGN_OR_RAISE(const bool are_few, ReadBeforeImages(&lookup));
      ARROW_RETURN_NOT_OK(are_few ? KeepExpiredRows(groups, lookup) : LoseBefore());
    }
    while (!lookup.done()) ARROW_RETURN_NOT_OK(lookup.ReadFiles({}));
    if (const auto spared = FirstRows(groups, lookup, /*expired=*/false); !spared.empty()) {
      ARROW_ASSIGN_OR_RAISE(auto keys, lookup.GatherKeys(spared));
      target_.KeepSum(std::move(keys), context_, kExpiryRows);
    }
    const auto expired = FirstRows(groups, lookup, /*expired=*/true);
    if (expired.empty()) return 0;
    ARROW_ASSIGN_OR_RAISE(auto keys, lookup.GatherKeys(expired));
    ARROW_RETURN_NOT_OK(target_.Delete(std::move(keys), nullptr, context_->index));
    return std::ssize(expired);
  }

  Result<int64_t> AdvanceWatermark() {
    ARROW_ASSIGN_OR_RAISE(const int64_t time_us, OrMalformed(DecodeWatermark(part_), context_));
    if (!table_.expiry.by_watermark) return context_->Refuse({"malformed"});
    if (!context_->owns_locks && !target_.locks.empty()) return context_->Refuse({"locked"});
    target_.AdvanceWatermark(time_us, context_->index);
    return 0;
  }

  // Sets some columns of rows. A key without a row gets one, with defaults or nulls in the other columns.
  Result<int64_t> Update() {
    ARROW_RETURN_NOT_OK(given_.Read(part_, target_, context_));
    ARROW_RETURN_NOT_OK(given_.ResolveColumns(part_, target_, context_));
    const KeyGroups groups(*given_.keys);
    RowLookup lookup(&target_, given_, groups.firsts, context_);
    lookup.IncludeOwnWrites();
    ARROW_RETURN_NOT_OK(lookup.FindInMemory());
    ARROW_RETURN_NOT_OK(ReadRowsToMerge(nullptr, &lookup));
    ARROW_ASSIGN_OR_RAISE(auto rows, Updated(groups, lookup.rows));
    ARROW_ASSIGN_OR_RAISE(rows, table_.expiry.Stamp(std::move(rows), context_->time_us));
    for (int i = 0; i < rows->num_columns(); ++i) {
      if (HasForbiddenNull(*table_.schema->field(i), *rows->column_data(i), 0, rows->num_rows())) return context_->Refuse({.code = "required", .column = i});
    }
    if (HasEmptyRow(*rows)) return context_->Refuse({"empty_row"});
    if (keeps_before_) ARROW_RETURN_NOT_OK(KeepBefore(groups, &lookup, rows.get()));
    target_.KeepBefore(rows, context_, kUpdatedRows);
    ARROW_RETURN_NOT_OK(Put(std::move(rows)));
    return given_.rows->num_rows();
  }

  // Adds to numbers of one row, as SQL does: null stays null, and a result that does not fit its column is an error.
  Result<int64_t> Add() {
    ARROW_RETURN_NOT_OK(given_.Read(part_, target_, context_));
    const uint32_t key[] = {0};
    RowLookup lookup(&target_, given_, key, context_);
    lookup.IncludeOwnWrites();
    ARROW_RETURN_NOT_OK(lookup.FindInMemory());
    if (!lookup.done()) ARROW_RETURN_NOT_OK(lookup.ReadWholeRows());
    if (!lookup.rows[0].exists()) return context_->Refuse({"no_row"});
    ARROW_RETURN_NOT_OK(given_.ResolveColumns(part_, target_, context_));
    ARROW_ASSIGN_OR_RAISE(auto stored, lookup.Gather(lookup.rows, key));
    arrow::ArrayDataVector values = stored->column_data();
    for (size_t i = 0; i < given_.columns.size(); ++i) {
      auto& value = values[static_cast<size_t>(given_.columns[i])];
      if (value->IsNull(0)) continue;
      ARROW_ASSIGN_OR_RAISE(value, Sum(*value, *given_.rows->column_data()[table_.key.size() + i]));
      if (value == nullptr) return context_->Refuse({.code = "addition_overflow", .column = static_cast<int>(i), .given = given_.rows, .stored = stored});
    }
    ARROW_ASSIGN_OR_RAISE(auto row, table_.expiry.Stamp(RecordBatch::Make(table_.schema, 1, std::move(values)), context_->time_us));
    if (keeps_before_) target_.KeepBefore(std::move(stored), context_);
    target_.KeepSum(row, context_);
    ARROW_RETURN_NOT_OK(Put(std::move(row)));
    return 1;
  }

 private:
  // `rows` with the keys that they get in an append-only table.
  std::shared_ptr<RecordBatch> Numbered(const RecordBatch& rows) {
    const auto count = static_cast<size_t>(rows.num_rows());
    std::vector<int64_t> indexes(count, static_cast<int64_t>(context_->index)), places(count);
    std::iota(places.begin(), places.end(), target_.CountAppended(rows.num_rows()));
    arrow::ArrayDataVector columns = rows.column_data();
    auto column = table_.key.end() - 2;
    for (auto* values : {&indexes, &places}) {
      columns[static_cast<size_t>(*column++)] = arrow::ArrayData::Make(arrow::int64(), rows.num_rows(), {nullptr, Buffer::FromVector(std::move(*values))}, 0);
    }
    given_.keys = nullptr;
    return RecordBatch::Make(table_.schema, rows.num_rows(), std::move(columns));
  }

  // One row for each given one. `stored` has an item for each of `groups`.
  Result<std::shared_ptr<RecordBatch>> Updated(const KeyGroups& groups, std::span<const FoundRow> stored) {
    const Source defaults = SourceOf(*target_.defaults);
    std::vector<FoundRow> others;
    others.reserve(groups.group_of.size());
    for (const uint32_t group : groups.group_of) others.push_back(stored[group].exists() ? stored[group] : FoundRow{&defaults, 0});
    const RowPlan plan = PlanOf(others);
    arrow::ArrayDataVector columns(defaults.columns.size());
    auto given = given_.rows->column_data().begin();
    for (const auto* places : {&table_.key, &std::as_const(given_.columns)}) {
      for (const int column : *places) columns[static_cast<size_t>(column)] = *given++;
    }
    for (size_t i = 0; i < columns.size(); ++i) {
      if (columns[i] != nullptr) continue;
      auto column = GatherColumn(plan, static_cast<int>(i), defaults.columns[i]->type, /*share=*/false);
      if (column.status().IsCapacityError()) return context_->Refuse({"rows_too_large"});
      ARROW_ASSIGN_OR_RAISE(columns[i], std::move(column));
    }
    return RecordBatch::Make(table_.schema, std::ssize(others), std::move(columns));
  }

  // Null if the sum does not fit.
  static Result<std::shared_ptr<arrow::ArrayData>> Sum(const arrow::ArrayData& value, const arrow::ArrayData& addend) {
    return ForNumbers(*value.type, Result<std::shared_ptr<arrow::ArrayData>>(nullptr), [&]<typename Number>(Number) {
      Total<Number> total(NumberAt<Number>(ViewColumn(value), 0));
      arrow::is_integer(value.type->id()) ? total.Add(NumberAt<int64_t>(ViewColumn(addend), 0)) : total.Add(NumberAt<Number>(ViewColumn(addend), 0));
      return ComputeColumn<Number>(value.type, 1, [&](size_t, std::optional<Number>* sum) { return (*sum = total.As(*value.type)).has_value(); });
    });
  }

  Status Put(std::shared_ptr<RecordBatch> rows) {
    for (const auto& [column, limit] : target_.integer_limits) {
      if (Exceeds(*rows->column_data(column), limit)) return context_->Refuse({.code = "unfit_for_floats", .given = rows});
    }
    const bool same_keys = rows->num_rows() == given_.rows->num_rows();
    return target_.Put(std::move(rows), same_keys ? given_.keys : nullptr, context_->index);
  }
  static bool Exceeds(const arrow::ArrayData& column, int64_t limit) {
    const ColumnView view = ViewColumn(column);
    return ForNumbers(*column.type, false, [&]<typename Number>(Number) {
      if constexpr (sizeof(Number) <= 8 && std::is_integral_v<Number>) {
        for (uint32_t row = 0; row < column.length; ++row) {
          const auto value = NumberAt<Number>(view, row);
          if (column.IsValid(row) && (std::cmp_greater(value, limit) || std::cmp_less(value, -limit))) return true;
        }
      }
      return false;
    });
  }

  Result<std::shared_ptr<RecordBatch>> Merge(const RecordBatch& written) {
    const KeyGroups groups(*given_.keys);
    RowLookup lookup(&target_, given_, groups.firsts, context_);
    lookup.IncludeOwnWrites();
    ARROW_RETURN_NOT_OK(lookup.FindInMemory());
    ARROW_RETURN_NOT_OK(ReadRowsToMerge(&written, &lookup));
    ARROW_ASSIGN_OR_RAISE(auto merged, MergeRows(table_, written, groups, lookup.rows, context_));
    if (!lookup.expired.empty()) {
      // A subscriber would merge into the rows that have expired, unless it gets their deletes first.
      ARROW_ASSIGN_OR_RAISE(auto keys, lookup.GatherKeys(FirstRows(groups, lookup, /*expired=*/true)));
      target_.KeepSum(std::move(keys), context_, kExpiryRows);
    }
    if (!keeps_before_) return merged;
    ARROW_RETURN_NOT_OK(KeepExpiredRows(groups, lookup));
    // One before-image for each key: those that existed, then nulls.
    std::vector<FoundRow> before;
    std::vector<uint32_t> key_rows;
    for (size_t group = 0; group < lookup.rows.size(); ++group) {
      if (!lookup.rows[group].exists()) continue;
      before.push_back(lookup.rows[group]);
      key_rows.push_back(groups.firsts[group]);
    }
    before.resize(lookup.rows.size());
    ARROW_RETURN_NOT_OK(KeepRows(lookup, before, key_rows));
    return merged;
  }

  // Refuses as soon as the stored and written strings of one column exceed 2 GiB. That bounds memory, wherever a replica stores the rows.
  Status ReadRowsToMerge(const RecordBatch* written, RowLookup* lookup) {
    std::vector<std::pair<size_t, int64_t>> strings;  // a column, and its stored bytes
    for (size_t column = 0; column < table_.schema->fields().size(); ++column) {
      if (arrow::is_binary_like(table_.schema->fields()[column]->type()->id())) strings.emplace_back(column, 0);
    }
    for (size_t first = 0; first < lookup->rows.size(); first = lookup->resolved()) {
      if (!lookup->done()) ARROW_RETURN_NOT_OK(lookup->ReadWholeRows());
      for (auto& [column, bytes] : strings) {
        for (const FoundRow each : std::span(lookup->rows).subspan(first, lookup->resolved() - first)) {
          if (each.exists()) bytes += std::ssize(BytesAt<int32_t>(each.view(column), each.row));
        }
        if (bytes > INT32_MAX) return context_->Refuse({"rows_too_large"});
      }
    }
    for (const auto& [column, bytes] : strings) {
      context_->CountWork(bytes);
      if (written == nullptr) continue;
      const auto* ends = written->column_data()[column]->GetValues<int32_t>(1);
      if (bytes + ends[written->num_rows()] - ends[0] > INT32_MAX) return context_->Refuse({"merge_too_large"});
    }
    return Status::OK();
  }

  // Keeps one before-image for each given row. A repeated key replaces what its previous row left. `written` is null for a delete.
  Status KeepBefore(const KeyGroups& groups, RowLookup* lookup, const RecordBatch* written) {
    ARROW_ASSIGN_OR_RAISE(const bool are_few, ReadBeforeImages(lookup));
    if (!are_few) return LoseBefore();
    ARROW_RETURN_NOT_OK(KeepExpiredRows(groups, *lookup));
    if (groups.firsts.size() == groups.group_of.size()) return KeepRows(*lookup, lookup->rows, groups.firsts);
    const Source source = written == nullptr ? Source() : SourceOf(*written);
    std::vector<FoundRow> newest = lookup->rows, before;
    std::vector<uint32_t> key_rows, previous = groups.firsts;
    for (uint32_t row = 0; row < groups.group_of.size(); ++row) {
      const uint32_t group = groups.group_of[row];
      before.push_back(std::exchange(newest[group], written == nullptr ? FoundRow{} : FoundRow{&source, row}));
      key_rows.push_back(std::exchange(previous[group], row));
    }
    return KeepRows(*lookup, before, key_rows);
  }
  // False if they are too many.
  Result<bool> ReadBeforeImages(RowLookup* lookup) {
    while (!lookup->done() && lookup->copied_bytes() <= target_.before_bytes_max) ARROW_RETURN_NOT_OK(lookup->ReadWholeRows());
    return lookup->done();
  }
  // The first given row of each key whose stored row has `expired`, or of each other key.
  static std::vector<uint32_t> FirstRows(const KeyGroups& groups, const RowLookup& lookup, bool expired) {
    std::vector<uint32_t> rows;
    for (size_t group = 0; group < groups.firsts.size(); ++group) {
      if ((!lookup.expired.empty() && lookup.expired[group].exists()) == expired) rows.push_back(groups.firsts[group]);
    }
    return rows;
  }
  Status KeepExpiredRows(const KeyGroups& groups, const RowLookup& lookup) {
    if (lookup.expired.empty()) return Status::OK();
    std::vector<FoundRow> rows = lookup.expired;
    std::erase_if(rows, [](FoundRow each) { return !each.exists(); });
    return KeepRows(lookup, rows, FirstRows(groups, lookup, /*expired=*/true), kExpiryRows);
  }
  // In slices, to find out early that they are too many: even a null takes the width of its column.
  Status KeepRows(const RowLookup& lookup, std::span<const FoundRow> rows, std::span<const uint32_t> key_rows, uint32_t kind = 0) {
    const auto slice = [](auto all, size_t first) {
      const auto rest = all.subspan(std::min(first, all.size()));
      return rest.first(std::min<size_t>(kGetKeys, rest.size()));
    };
    int64_t bytes = 0;
    for (size_t first = 0; first < rows.size(); first += kGetKeys) {
      auto copy = lookup.Gather(slice(rows, first), slice(key_rows, first));
      if (copy.status().IsCapacityError()) return LoseBefore();
      ARROW_RETURN_NOT_OK(copy.status());
      if ((bytes += AboutBytes(**copy)) > target_.before_bytes_max) return LoseBefore();
      target_.KeepBefore(*std::move(copy), context_, kind);
    }
    return Status::OK();
  }
  // Too many before-images never refuse a change. Subscribers that need them have to restart after it.
  Status LoseBefore() {
    target_.KeepBefore(nullptr, context_);
    return Status::OK();
  }

  const ChangePart& part_;
  WritableTable& target_;
  const PlainTable& table_;
  EntryContext* const context_;
  const bool keeps_before_;
  PartRows given_;
};

// Adds the number of affected rows to `rows`.
inline Status ExecutePart(const ChangePart& part, WritableTable* table, EntryContext* context, int64_t* rows) noexcept {
  return Guarded([&]() -> Status {
    context->CountWork(part.payload->size());
    if (part.kind == kRangesUnchanged) return RangeCheck(part, table, context).Run();
    if (part.is_condition()) return ConditionCheck(part, table, context).Run();
    Operation operation(part, table, context);
    const auto count = [rows](const Result<int64_t>& affected) {
      *rows += affected.ValueOr(0);
      return affected.status();
    };
    switch (part.kind) {
      case kWrite: return count(operation.Write());
      case kDelete: return count(operation.Delete());
      case kDeleteRange: return count(operation.DeleteRange());
      case kAdd: return count(operation.Add());
      case kUpdate: return count(operation.Update());
      case kExpire: return count(operation.Expire());
      case kWatermark: return count(operation.AdvanceWatermark());
      default: return Status::UnknownError("an operation of kind ", int{part.kind});
    }
  });
}

// A prepared transaction must be able to commit later. So it cannot depend on rows that may expire meanwhile. A watermark waits for it.
inline Status CheckPreparable(const ChangePart& part, const WritableTable& target, EntryContext* context) noexcept {
  const bool reads = part.changes_columns() || !target.table.operators.empty();
  return reads && target.table.expiry.exists() && !target.table.expiry.by_watermark ? context->Refuse({"may_expire"}) : Status::OK();
}

// Whether these parts of a BEGIN are conditions on leases, and locks of whole tables. Only those can be rolled back as a whole.
inline bool LocksWholeTables(const std::vector<ChangePart>& parts) {
  return std::ranges::all_of(parts, [](const ChangePart& part) {
    if (part.table == kLeases) return part.is_condition();
    const auto read = DecodeReadRanges(part);
    if (read.status().IsOutOfMemory()) throw std::bad_alloc();
    return part.kind == kRangesUnchanged && read.ok() && read->ranges[0].Covers({});
  });
}

// Splits a data entry into its conditions and operations.
inline Status ReadParts(uint8_t kind, uint32_t table, std::shared_ptr<Buffer> payload, EntryContext* context, std::vector<ChangePart>* parts) noexcept {
  return Guarded([&] { return OrMalformed(PartsOf(kind, table, std::move(payload)), context).Value(parts); });
}

// Deletes the keys from `lower` on, which have moved to another partition. That is no change for subscribers.
inline Status PurgeFrom(const std::string& lower, WritableTable* table, EntryContext* context) noexcept {
  return Guarded([&] { return RangeDelete({lower}, table, context).Run(/*keeps_before=*/false).status(); });
}

}  // namespace marble
