// What a write into a table with merge operators makes of the rows that are there, as marble/lsm/merge.py says it.
//
// Ownership: what is returned shares nothing with what is given. Thread safety: pure.
// Invariant: an answer is the one that merge.py would give, to the bit. Where there is an error here, it has the answer.
#pragma once

#include <arrow/array/builder_nested.h>

#include <optional>
#include <string>
#include <string_view>
#include <unordered_map>
#include <vector>

#include "apply/adjustments.hpp"
#include "apply/found_rows.hpp"
#include "rows/plain_table.hpp"

namespace marble {

// The rows of one key: that which is there, if one is, and then those that are written.
using MergedRows = std::vector<FoundRow>;

// One column of these.
class ColumnMerge {
 public:
  using Column = arrow::Result<std::shared_ptr<arrow::ArrayData>>;

  ColumnMerge(const std::vector<MergedRows>& groups, const Source& written, size_t column)
      : groups_(groups), written_(written), column_(column), type_(written.columns[column]->type) {}

  Column By(MergeOperator how) const {
    switch (how) {
      case MergeOperator::kNone: return Pick([](FoundRow, FoundRow) { return true; });
      case MergeOperator::kLast: return PickValid([](FoundRow, FoundRow) { return true; });
      case MergeOperator::kAppend: return type_->id() == arrow::Type::LIST ? Append<arrow::ListType>() : Append<arrow::LargeListType>();
      case MergeOperator::kSum:
      case MergeOperator::kCount: return Sum(how == MergeOperator::kCount);
      default: return Extreme(how == MergeOperator::kMin);
    }
  }

 private:
  static constexpr int64_t kItemsMax = 64 << 10;  // LIST_ITEMS_MAX

  static arrow::Status NotHere() { return arrow::Status::Invalid("a merge that is not for here"); }

  const arrow::ArrayData& Of(FoundRow each) const { return *each.source->columns[column_]; }
  bool IsValid(FoundRow each) const { return Of(each).IsValid(each.row); }
  template <typename Offset>
  std::string_view BytesAt(FoundRow each) const {
    const Offset* ends = Of(each).GetValues<Offset>(1) + each.row;
    return {Of(each).GetValues<char>(2, ends[0]), static_cast<size_t>(ends[1] - ends[0])};
  }

  // Of each group one of its values: the first, or a later one that `replaces` the one so far.
  template <typename Replaces>
  Column Pick(Replaces replaces) const {
    std::vector<FoundRow> picked;
    for (const MergedRows& group : groups_) {
      FoundRow& best = picked.emplace_back(group.front());
      for (const FoundRow each : group) {
        if (replaces(each, best)) best = each;
      }
    }
    return GatherColumn(PlanOf(picked), static_cast<int>(column_), type_, /*share=*/false);
  }
  // The same, where a null changes nothing.
  template <typename Replaces>
  Column PickValid(Replaces replaces) const {
    return Pick([&](FoundRow each, FoundRow best) { return IsValid(each) && (!IsValid(best) || replaces(each, best)); });
  }

  Column Sum(bool counts) const {
    return ForAmounts(*type_, Column(NotHere()), [&]<typename Number>(Number) {
      // Floats are rounded to their column once. A sum begins with 0.0, so it is never -0.0.
      using Total = std::conditional_t<std::is_floating_point_v<Number>, double, Number>;
      return ComputeColumn<Number>(type_, std::ssize(groups_), [&](int64_t group, std::optional<Number>* sum) {
        Total total{};
        for (const FoundRow each : groups_[static_cast<size_t>(group)]) {
          const bool counted = counts && each.source == &written_;
          if (!counted && !IsValid(each)) continue;
          if (!Add(*type_, total, counted ? Number(1) : NumberAt<Number>(Of(each), each.row), &total)) return false;
          *sum = static_cast<Number>(total);
        }
        return true;
      });
    });
  }

  Column Extreme(bool least) const {
    const auto by = [&](auto value) {
      return PickValid([&](FoundRow each, FoundRow best) { return least ? value(each) < value(best) : value(best) < value(each); });
    };
    if (arrow::is_binary_like(type_->id())) return by([this](FoundRow each) { return BytesAt<int32_t>(each); });
    if (arrow::is_large_binary_like(type_->id())) return by([this](FoundRow each) { return BytesAt<int64_t>(each); });
    return ForAmounts(*type_, Column(NotHere()), [&]<typename Number>(Number) {
      if constexpr (std::is_floating_point_v<Number>) {
        return ExtremeFloats<Number>(least);
      } else {
        return by([this](FoundRow each) { return NumberAt<Number>(Of(each), each.row); });
      }
    });
  }
  template <typename Float>
  Column ExtremeFloats(bool least) const {
    return ComputeColumn<Float>(type_, std::ssize(groups_), [&](int64_t group, std::optional<Float>* best) {
      for (const FoundRow each : groups_[static_cast<size_t>(group)]) {
        if (!IsValid(each)) continue;
        const Float value = NumberAt<Float>(Of(each), each.row) + Float{0};  // -0.0 counts as 0.0.
        if (std::isnan(value)) return false;
        if (!*best || (least ? value < **best : value > **best)) *best = value;
      }
      return true;
    });
  }

  template <typename List>
  Column Append() const {
    ARROW_ASSIGN_OR_RAISE(const auto builder, arrow::MakeBuilder(type_));
    auto& lists = static_cast<typename arrow::TypeTraits<List>::BuilderType&>(*builder);
    for (const MergedRows& group : groups_) {
      ARROW_RETURN_NOT_OK(lists.Append(std::ranges::any_of(group, [this](FoundRow each) { return IsValid(each); })));
      for (const FoundRow each : group) {
        if (!IsValid(each)) continue;
        const auto* ends = Of(each).GetValues<typename List::offset_type>(1) + each.row;
        if (lists.value_builder()->length() + (ends[1] - ends[0]) > kItemsMax) return NotHere();
        ARROW_RETURN_NOT_OK(lists.value_builder()->AppendArraySlice(*Of(each).child_data[0], ends[0], ends[1] - ends[0]));
      }
    }
    ARROW_ASSIGN_OR_RAISE(const auto made, builder->Finish());
    return made->data();
  }

  const std::vector<MergedRows>& groups_;
  const Source& written_;
  const size_t column_;
  const std::shared_ptr<arrow::DataType> type_;
};

// One row for each key of `rows`, which are written into `table`. Of each of them: its encoded key, and what is `there` for that.
inline arrow::Result<std::shared_ptr<arrow::RecordBatch>> Merged(const PlainTable& table, const arrow::RecordBatch& rows,
                                                                 const std::vector<std::string>& keys, const std::vector<FoundRow>& there) {
  const Source written = SourceOf(rows);
  std::vector<MergedRows> groups;
  std::unordered_map<std::string_view, size_t> places;
  for (size_t row = 0; row < keys.size(); ++row) {
    const auto [place, is_new] = places.emplace(keys[row], groups.size());
    if (is_new) groups.emplace_back();
    if (is_new && there[row].source != nullptr) groups.back().push_back(there[row]);
    groups[place->second].push_back({&written, static_cast<uint32_t>(row)});
  }
  arrow::ArrayDataVector columns(table.operators.size());
  for (size_t i = 0; i < columns.size(); ++i) {
    ARROW_ASSIGN_OR_RAISE(columns[i], ColumnMerge(groups, written, i).By(table.operators[i]));
  }
  return arrow::RecordBatch::Make(rows.schema(), std::ssize(groups), std::move(columns));
}

}  // namespace marble
