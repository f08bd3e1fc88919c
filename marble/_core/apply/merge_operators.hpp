// Merge operators: combine the stored row of each key with the rows written for it. marble/lsm/merge.py documents each operator.
//
// To add an operator, add it to `MergeOperator` and `MERGE_OPERATORS`, and a case to `ColumnMerge::By`.
// Ownership: the result may share columns with the written rows. Thread safety: pure.
#pragma once

#include <arrow/array/builder_nested.h>

#include <optional>
#include <span>
#include <tuple>
#include <type_traits>
#include <unordered_map>
#include <vector>

#include "apply/entry_context.hpp"
#include "apply/found_rows.hpp"
#include "apply/values.hpp"
#include "rows/plain_table.hpp"

namespace marble {

constexpr int64_t kListItemsMax = 64 << 10;     // of one list. State that grows without bound belongs in rows of its own.
constexpr int64_t kMergedItemsMax = 4 << 20;    // of all lists in one column of one write
constexpr int64_t kMergedBytesMax = 256 << 20;  // of the strings in those lists

// The versions of each key, oldest first: the stored row, if there is one, and then the written rows.
class RowVersions {
 public:
  // `stored` has an item for each of `groups`.
  RowVersions(const KeyGroups& groups, std::span<const FoundRow> stored, const Source& written) : written_(written), ends_(stored.size()) {
    for (const uint32_t group : groups.group_of) ++ends_[group];
    size_t total = 0;
    for (size_t group = 0; group < ends_.size(); ++group) total += std::exchange(ends_[group], total) + stored[group].exists();
    rows_.resize(total);
    for (size_t group = 0; group < ends_.size(); ++group) {
      if (stored[group].exists()) rows_[ends_[group]++] = stored[group];
    }
    for (uint32_t row = 0; row < groups.group_of.size(); ++row) rows_[ends_[groups.group_of[row]]++] = {&written, row};
  }

  size_t size() const { return ends_.size(); }
  std::span<const FoundRow> operator[](size_t group) const { return {rows_.data() + (group == 0 ? 0 : ends_[group - 1]), rows_.data() + ends_[group]}; }
  std::span<const FoundRow> all() const { return rows_; }
  const Source& written() const { return written_; }

 private:
  const Source& written_;
  std::vector<size_t> ends_;
  std::vector<FoundRow> rows_;
};

class ColumnMerge {
 public:
  using Column = arrow::Result<std::shared_ptr<arrow::ArrayData>>;

  ColumnMerge(const RowVersions& versions, size_t column, EntryContext* context)
      : versions_(versions), column_(column), type_(versions.written().columns[column]->type), context_(context) {}

  Column By(MergeOperator how) const {
    switch (how) {
      case MergeOperator::kNone: return Replace();
      case MergeOperator::kLast: return PickValid([](FoundRow, FoundRow) { return true; });
      case MergeOperator::kAppend: return type_->id() == arrow::Type::LIST ? Append<arrow::ListType>() : Append<arrow::LargeListType>();
      case MergeOperator::kSum: return Sum(/*counts=*/false);
      case MergeOperator::kCount: return Sum(/*counts=*/true);
      case MergeOperator::kMin: return Extreme(/*least=*/true);
      case MergeOperator::kMax: return Extreme(/*least=*/false);
      case MergeOperator::kBitOr: return BitOr();
      case MergeOperator::kKeepFirst:
      case MergeOperator::kKeepLargest:
      case MergeOperator::kKeepSmallest: break;  // See `KeptRows`.
    }
    return Unsupported();
  }

  // The version of each key that an operator on this column keeps as a whole. Of equal values the later wins, and null loses to any.
  std::vector<FoundRow> KeptRows(MergeOperator how) const {
    const auto firsts = Picked([](FoundRow, FoundRow) { return false; });
    if (how == MergeOperator::kKeepFirst) return firsts;
    return ForOrdered(*type_, firsts, [&](auto read) {
      const auto value = [&](FoundRow each) { return read(each.view(column_), each.row); };
      return Picked([&](FoundRow each, FoundRow best) {
        if (!each.IsValid(column_) || !best.IsValid(column_)) return !best.IsValid(column_);
        return !(how == MergeOperator::kKeepLargest ? value(each) < value(best) : value(best) < value(each));
      });
    });
  }

 private:
  Column Unsupported() const { return arrow::Status::UnknownError("no merge operator for ", type_->ToString()); }
  Column Refuse(const char* code, int64_t number = 0) const {
    return context_->Refuse({.code = code, .column = static_cast<int>(column_), .number = static_cast<uint64_t>(number)});
  }

  // Takes one version of each key: the first, or the latest that `replaces` the best before it.
  template <typename Replaces>
  std::vector<FoundRow> Picked(Replaces replaces) const {
    std::vector<FoundRow> picked(versions_.size());
    for (size_t group = 0; group < picked.size(); ++group) {
      picked[group] = versions_[group].front();
      for (const FoundRow each : versions_[group].subspan(1)) {
        if (replaces(each, picked[group])) picked[group] = each;
      }
    }
    return picked;
  }
  template <typename Replaces>
  Column Pick(Replaces replaces) const {
    return GatherColumn(PlanOf(Picked(replaces)), static_cast<int>(column_), type_, /*share=*/false);
  }
  // The same, ignoring nulls.
  template <typename Replaces>
  Column PickValid(Replaces replaces) const {
    return Pick([&](FoundRow each, FoundRow best) { return each.IsValid(column_) && (!best.IsValid(column_) || replaces(each, best)); });
  }

  Column Replace() const {
    if (std::ssize(versions_) == versions_.written().rows) return versions_.written().columns[column_];
    return Pick([](FoundRow, FoundRow) { return true; });
  }

  Column Sum(bool counts) const {
    Column sums = ForNumbers(*type_, Column(nullptr), [&]<typename Number>(Number) {
      return ComputeColumn<Number>(type_, std::ssize(versions_), [&](size_t group, std::optional<Number>* sum) {
        Total<Number> total(Number{});  // So a sum is never -0.0.
        bool any = false;
        for (const FoundRow each : versions_[group]) {
          const bool counted = counts && each.source == &versions_.written();
          if (!counted && !each.IsValid(column_)) continue;
          total.Add(counted ? Number(1) : NumberAt<Number>(each.view(column_), each.row));
          any = true;
        }
        return !any || (*sum = total.As(*type_)).has_value();
      });
    });
    return sums.ok() && *sums == nullptr ? Refuse("sum_overflow") : sums;
  }

  Column BitOr() const {
    return ForNumbers(*type_, Unsupported(), [&]<typename Number>(Number) -> Column {
      if constexpr (std::is_integral_v<Number>) {
        return ComputeColumn<Number>(type_, std::ssize(versions_), [&](size_t group, std::optional<Number>* bits) {
          for (const FoundRow each : versions_[group]) {
            if (each.IsValid(column_)) *bits = static_cast<Number>(bits->value_or(0) | NumberAt<Number>(each.view(column_), each.row));
          }
          return true;
        });
      } else {
        return Unsupported();
      }
    });
  }

  Column Extreme(bool least) const {
    if (type_->id() == arrow::Type::FLOAT) return ExtremeFloats<float>(least);
    if (type_->id() == arrow::Type::DOUBLE) return ExtremeFloats<double>(least);
    const auto picked = ForOrdered(*type_, std::optional<Column>(), [&](auto read) -> std::optional<Column> {
      const auto value = [&](FoundRow each) { return read(each.view(column_), each.row); };
      return PickValid([&](FoundRow each, FoundRow best) { return least ? value(each) < value(best) : value(best) < value(each); });
    });
    return picked ? *picked : Unsupported();
  }
  // -0.0 counts as 0.0. The result is NaN only if every value is.
  template <typename Float>
  Column ExtremeFloats(bool least) const {
    return ComputeColumn<Float>(type_, std::ssize(versions_), [&](size_t group, std::optional<Float>* best) {
      for (const FoundRow each : versions_[group]) {
        if (!each.IsValid(column_)) continue;
        const Float value = NumberAt<Float>(each.view(column_), each.row) + Float{0};
        if (!*best || std::isnan(**best) || (least ? value < **best : value > **best)) *best = value;
      }
      if (*best && std::isnan(**best)) *best = std::numeric_limits<Float>::quiet_NaN();
      return true;
    });
  }

  // The child array of a list that is not null, and the list's range in it.
  template <typename Offset>
  std::tuple<const arrow::ArrayData&, int64_t, int64_t> ItemsOf(FoundRow each) const {
    const arrow::ArrayData& lists = *each.source->columns[column_];
    const Offset* ends = lists.GetValues<Offset>(1) + each.row;
    return {*lists.child_data[0], ends[0], ends[1]};
  }
  template <typename Offset>
  static int64_t StringBytes(const arrow::ArrayData& items, int64_t first, int64_t end) {
    int64_t bytes = 0;
    for (int64_t item = first; item < end; ++item) bytes += items.IsValid(item) ? items.GetValues<Offset>(1)[item + 1] - items.GetValues<Offset>(1)[item] : 0;
    return bytes;
  }
  template <typename Offset>
  Column CheckListSizes() const {
    int64_t total = 0, bytes = 0;
    for (size_t group = 0; group < versions_.size(); ++group) {
      const int64_t before = total;
      for (const FoundRow each : versions_[group]) {
        if (!each.IsValid(column_)) continue;
        const auto [items, first, end] = ItemsOf<Offset>(each);
        total += end - first;
        if (total - before > kListItemsMax || total > kMergedItemsMax) return Refuse("list_too_long", kListItemsMax);
        if (arrow::is_binary_like(items.type->id())) bytes += StringBytes<int32_t>(items, first, end);
        if (arrow::is_large_binary_like(items.type->id())) bytes += StringBytes<int64_t>(items, first, end);
      }
    }
    return bytes > kMergedBytesMax ? Refuse("lists_too_large", bytes) : Column(nullptr);
  }

  template <typename List>
  Column Append() const {
    using Offset = typename List::offset_type;
    ARROW_RETURN_NOT_OK(CheckListSizes<Offset>().status());
    ARROW_ASSIGN_OR_RAISE(const auto builder, arrow::MakeBuilder(type_));
    auto& lists = static_cast<typename arrow::TypeTraits<List>::BuilderType&>(*builder);
    for (size_t group = 0; group < versions_.size(); ++group) {
      ARROW_RETURN_NOT_OK(lists.Append(std::ranges::any_of(versions_[group], [this](FoundRow each) { return each.IsValid(column_); })));
      for (const FoundRow each : versions_[group]) {
        if (!each.IsValid(column_)) continue;
        const auto [items, first, end] = ItemsOf<Offset>(each);
        if (first < end) ARROW_RETURN_NOT_OK(lists.value_builder()->AppendArraySlice(items, first, end - first));
      }
    }
    ARROW_ASSIGN_OR_RAISE(const auto made, builder->Finish());
    SetType(made->data().get(), type_);
    return made->data();
  }

  const RowVersions& versions_;
  const size_t column_;
  const std::shared_ptr<arrow::DataType>& type_;
  EntryContext* const context_;
};

// Merges `written` into the `stored` row of each of its `groups`. Returns one row for each group, in their order.
inline arrow::Result<std::shared_ptr<arrow::RecordBatch>> MergeRows(const PlainTable& table, const arrow::RecordBatch& written, const KeyGroups& groups,
                                                                    std::span<const FoundRow> stored, EntryContext* context) {
  const Source source = SourceOf(written);
  const RowVersions versions(groups, stored, source);
  arrow::ArrayDataVector columns(table.operators.size());
  std::optional<RowPlan> kept;
  for (size_t i = 0; i < columns.size(); ++i) {
    if (table.operators[i] >= MergeOperator::kKeepFirst) kept = PlanOf(ColumnMerge(versions, i, context).KeptRows(table.operators[i]));
  }
  for (size_t i = 0; i < columns.size(); ++i) {
    auto column = kept ? GatherColumn(*kept, static_cast<int>(i), source.columns[i]->type, /*share=*/false)
                       : ColumnMerge(versions, i, context).By(table.operators[i]);
    if (column.status().IsCapacityError()) return context->Refuse({"merge_too_large"});
    ARROW_ASSIGN_OR_RAISE(columns[i], std::move(column));
  }
  return arrow::RecordBatch::Make(table.schema, std::ssize(versions), std::move(columns));
}

// Repeats a merge for a change feed, which has the rows that were `stored` from the before-images.
// Returns one row for each key of `written`: first those of `stored`, in its order, and then the others.
inline arrow::Status MergeAgain(const PlainTable& table, const arrow::RecordBatch& stored, const arrow::RecordBatch& written, EntryContext* context,
                                std::shared_ptr<arrow::RecordBatch>* out) noexcept {
  return Guarded([&]() -> arrow::Status {
    const auto stored_keys = table.EncodeKeys(stored, table.key), keys = table.EncodeKeys(written, table.key);
    if (stored_keys == nullptr || keys == nullptr) return arrow::Status::Invalid("rows to merge have invalid keys");
    const KeyGroups groups(*keys);
    std::unordered_map<std::string_view, uint32_t> group_of;
    for (uint32_t group = 0; group < groups.firsts.size(); ++group) group_of[KeyBytes(*keys, groups.firsts[group])] = group;
    const Source source = SourceOf(stored);
    std::vector<FoundRow> found(groups.firsts.size()), ordered;
    for (uint32_t row = 0; row < stored.num_rows(); ++row) {
      const auto group = group_of.find(KeyBytes(*stored_keys, row));
      if (group == group_of.end()) return arrow::Status::Invalid("a stored row has a key that is not written");
      found[group->second] = {&source, row};
      ordered.push_back({nullptr, group->second});
    }
    for (uint32_t group = 0; group < found.size(); ++group) {
      if (!found[group].exists()) ordered.push_back({nullptr, group});
    }
    ARROW_ASSIGN_OR_RAISE(const auto merged, MergeRows(table, written, groups, found, context));
    const Source result = SourceOf(*merged);
    for (FoundRow& each : ordered) each.source = &result;
    return GatherRows(table.schema, ordered).Value(out);
  });
}

}  // namespace marble
