// What a write of rows whose keys differ makes of those that are there, as marble/lsm/merge.py says it.
//
// Ownership: what is returned may share columns with what is given. Thread safety: pure.
// Invariant: an answer is the one that merge.py would give, to the bit. Where there is an error here, it has the answer.
#pragma once

#include <arrow/array/builder_nested.h>
#include <arrow/util/decimal.h>

#include <cstring>
#include <optional>
#include <string_view>
#include <vector>

#include "adjustments.hpp"
#include "found_rows.hpp"
#include "plain_table.hpp"

namespace marble {

// One column of a write, and of the rows that are there, each at the place of its key.
class ColumnMerge {
 public:
  using Column = arrow::Result<std::shared_ptr<arrow::ArrayData>>;

  ColumnMerge(const std::vector<FoundRow>& there, const Source& given, size_t column)
      : there_(there), given_(given), column_(column), type_(given.columns[column]->type) {}

  Column By(MergeOperator how) const {
    switch (how) {
      case MergeOperator::kNone: return given_.columns[column_];
      case MergeOperator::kLast: return Pick([](Cell, Cell) { return false; });
      case MergeOperator::kAppend: return type_->id() == arrow::Type::LIST ? Append<arrow::ListType>() : Append<arrow::LargeListType>();
      case MergeOperator::kSum:
      case MergeOperator::kCount: return Sum(how == MergeOperator::kCount);
      default: return Extreme(how == MergeOperator::kMin);
    }
  }

 private:
  static constexpr int64_t kItemsMax = 64 << 10;  // LIST_ITEMS_MAX

  // A value that is not null, or none.
  struct Cell {
    const arrow::ArrayData* data = nullptr;
    int64_t row = 0;

    explicit operator bool() const { return data != nullptr; }
    template <typename Number>
    std::optional<Number> number() const {
      if (data == nullptr) return std::nullopt;
      Number value;
      std::memcpy(static_cast<void*>(&value), data->buffers[1]->data() + (data->offset + row) * static_cast<int64_t>(sizeof value), sizeof value);
      return value;
    }
    template <typename Offset>
    std::string_view bytes() const {
      const Offset* ends = data->GetValues<Offset>(1) + row;
      return {data->GetValues<char>(2, ends[0]), static_cast<size_t>(ends[1] - ends[0])};
    }
  };
  Cell At(const Source* source, int64_t row) const {
    const arrow::ArrayData* data = source == nullptr ? nullptr : source->columns[column_].get();
    return data == nullptr || data->IsNull(row) ? Cell{} : Cell{data, row};
  }
  Cell There(int64_t row) const { return At(there_[static_cast<size_t>(row)].source, there_[static_cast<size_t>(row)].row); }
  Cell Given(int64_t row) const { return At(&given_, row); }

  static arrow::Status NotHere() { return arrow::Status::Invalid("a merge that is not for here"); }

  // Of each row one of its values. `stays`: whether that is the one that is there, if neither is null.
  template <typename Stays>
  Column Pick(Stays stays) const {
    RowPlan plan;
    plan.sources.push_back(&given_);
    for (int64_t row = 0; row < given_.rows; ++row) {
      const Cell there = There(row), given = Given(row);
      if (there && (!given || stays(there, given))) {
        plan.rows.push_back({static_cast<uint32_t>(plan.sources.size()), static_cast<uint32_t>(there.row)});
        plan.sources.push_back(there_[static_cast<size_t>(row)].source);
      } else {
        plan.rows.push_back({0, static_cast<uint32_t>(row)});
      }
    }
    if (plan.sources.size() == 1) return given_.columns[column_];
    plan.FindSpans();
    return GatherColumn(plan, static_cast<int>(column_), type_, /*share=*/false);
  }

  // Of each row what `combine` makes of its values, of which one may be missing; it gives nothing where others are to look. `all`: what is given in
  // the place of each value.
  template <typename Number, typename Combine>
  Column Compute(Combine combine, std::optional<Number> all = std::nullopt) const {
    ARROW_ASSIGN_OR_RAISE(std::shared_ptr<arrow::Buffer> values, arrow::AllocateBuffer(given_.rows * static_cast<int64_t>(sizeof(Number))));
    ARROW_ASSIGN_OR_RAISE(std::shared_ptr<arrow::Buffer> validity, arrow::AllocateEmptyBitmap(given_.rows));
    int64_t nulls = 0;
    for (int64_t row = 0; row < given_.rows; ++row) {
      const auto there = There(row).number<Number>(), given = all ? all : Given(row).number<Number>();
      const std::optional<Number> value = there || given ? combine(there, given) : Number{};
      if (!value) return NotHere();
      values->mutable_data_as<Number>()[row] = *value;
      arrow::bit_util::SetBitTo(validity->mutable_data(), row, there || given);
      nulls += !there && !given;
    }
    return arrow::ArrayData::Make(type_, given_.rows, {nulls == 0 ? nullptr : std::move(validity), std::move(values)}, nulls);
  }

  Column Sum(bool counts) const {
    if (type_->id() == arrow::Type::DECIMAL128) {
      using arrow::Decimal128;
      const Decimal128 most = Decimal128::GetMaxValue(static_cast<const arrow::Decimal128Type&>(*type_).precision());
      return Compute<Decimal128>([&most](auto there, auto given) {
        // One that leaves 128 bits comes back beyond the other bound.
        const Decimal128 sum = there.value_or(0) + given.value_or(0);
        return sum <= most && sum >= -most ? std::optional(sum) : std::nullopt;
      });
    }
    return ForNumbers(NumbersOf(type_->id()), Column(NotHere()), [&]<typename Number>(Number zero) {
      const auto add = [zero](auto there, auto given) {
        Number sum;
        // A sum begins with 0.0, so it is never -0.0.
        return Add(static_cast<Number>(zero + there.value_or(zero)), given.value_or(zero), &sum) ? std::optional(sum) : std::nullopt;
      };
      return Compute<Number>(add, counts ? std::optional<Number>(1) : std::nullopt);
    });
  }

  Column Extreme(bool least) const {
    const auto stays = [least](const auto& there, const auto& given) { return least ? there < given : given < there; };
    if (arrow::is_binary_like(type_->id())) return Pick([&](Cell there, Cell given) { return stays(there.bytes<int32_t>(), given.bytes<int32_t>()); });
    if (arrow::is_large_binary_like(type_->id())) return Pick([&](Cell there, Cell given) { return stays(there.bytes<int64_t>(), given.bytes<int64_t>()); });
    if (type_->id() == arrow::Type::DECIMAL128) {
      return Pick([&](Cell there, Cell given) { return stays(*there.number<arrow::Decimal128>(), *given.number<arrow::Decimal128>()); });
    }
    return ForNumbers(NumbersOf(type_->id()), Column(NotHere()), [&]<typename Number>(Number zero) {
      return Compute<Number>([&](auto there, auto given) -> std::optional<Number> {
        if (std::isnan(there.value_or(zero)) || std::isnan(given.value_or(zero))) return std::nullopt;
        return static_cast<Number>(zero + (there && (!given || stays(*there, *given)) ? *there : *given));
      });
    });
  }

  template <typename List>
  Column Append() const {
    ARROW_ASSIGN_OR_RAISE(const auto builder, arrow::MakeBuilder(type_));
    auto& lists = static_cast<typename arrow::TypeTraits<List>::BuilderType&>(*builder);
    for (int64_t row = 0; row < given_.rows; ++row) {
      ARROW_RETURN_NOT_OK(lists.Append(There(row) || Given(row)));
      for (const Cell cell : {There(row), Given(row)}) {
        if (!cell) continue;
        const auto* ends = cell.data->GetValues<typename List::offset_type>(1) + cell.row;
        if (lists.value_builder()->length() + (ends[1] - ends[0]) > kItemsMax) return NotHere();
        ARROW_RETURN_NOT_OK(lists.value_builder()->AppendArraySlice(*cell.data->child_data[0], ends[0], ends[1] - ends[0]));
      }
    }
    ARROW_ASSIGN_OR_RAISE(const auto made, builder->Finish());
    return made->data();
  }

  const std::vector<FoundRow>& there_;
  const Source& given_;
  const size_t column_;
  const std::shared_ptr<arrow::DataType> type_;
};

// The rows that a write of `rows` leaves in a table whose columns have these `operators`.
inline arrow::Result<std::shared_ptr<arrow::RecordBatch>> Merged(const std::vector<MergeOperator>& operators, const std::vector<FoundRow>& there,
                                                                 const arrow::RecordBatch& rows) {
  Source given;
  given.rows = rows.num_rows();
  for (const auto& column : rows.column_data()) AddColumn(&given, column);
  arrow::ArrayDataVector columns(operators.size());
  for (size_t i = 0; i < columns.size(); ++i) {
    ARROW_ASSIGN_OR_RAISE(columns[i], ColumnMerge(there, given, i).By(operators[i]));
  }
  return arrow::RecordBatch::Make(rows.schema(), rows.num_rows(), std::move(columns));
}

}  // namespace marble
