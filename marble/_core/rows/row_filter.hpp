// Applying a filter to batches of one schema: bound once, without a plan for each batch.
//
// Ownership: a RowFilter owns its expression; what it gives shares nothing with the batch unless all rows pass.
// Thread safety: immutable.
#pragma once

#include "lsm/gather.hpp"
#include "rows/key_codec.hpp"

#include <arrow/array/concatenate.h>
#include <arrow/compute/api_vector.h>
#include <arrow/compute/expression.h>
#include <arrow/datum.h>
#include <arrow/record_batch.h>
#include <arrow/util/bit_util.h>
#include <arrow/util/bitmap_ops.h>

#include <algorithm>
#include <bit>
#include <cstdint>
#include <cstring>
#include <memory>
#include <string>
#include <utility>
#include <vector>

namespace marble {

// Sets `out` to the names of the columns that an expression looks at, or into; false if it refers to any by position.
inline bool ColumnsOf(const arrow::compute::Expression& expression, std::vector<std::string>* out) {
  for (const arrow::FieldRef& ref : arrow::compute::FieldsInExpression(expression)) {
    const auto* steps = ref.nested_refs();
    const std::string* name = (steps == nullptr || steps->empty() ? ref : steps->front()).name();
    if (name == nullptr) return false;
    out->push_back(*name);
  }
  return true;
}

// Copies those of `rows` values whose bit is set.
template <typename Value>
void CopyPassing(const Value* from, const uint8_t* bits, int64_t rows, Value* to) noexcept {
  for (int64_t first = 0; first < rows; first += 64) {
    uint64_t word = 0;
    std::memcpy(&word, bits + first / 8, static_cast<size_t>(std::min<int64_t>(8, (rows - first + 7) / 8)));
    if (rows - first < 64) word &= (uint64_t{1} << (rows - first)) - 1;
    for (; word != 0; word &= word - 1) *to++ = from[first + std::countr_zero(word)];
  }
}

// Whether Arrow's filter is wrong about a slice of such a column: see marble/model/selection.py.
inline bool HasMatrix(const arrow::DataType& type) {
  const auto is_fixed = [](const arrow::DataType& each) { return each.id() == arrow::Type::FIXED_SIZE_LIST; };
  return std::ranges::any_of(type.fields(), [&](const auto& child) { return (is_fixed(type) && is_fixed(*child->type())) || HasMatrix(*child->type()); });
}

class RowFilter {
 public:
  // Batches will be of `schema`; `columns` of them, by position, are to be given.
  static arrow::Status Make(const arrow::compute::Expression& filter, std::shared_ptr<arrow::Schema> schema,
                            const std::vector<int>& columns, std::shared_ptr<const RowFilter>* out) noexcept {
    return Guarded([&]() -> arrow::Status {
      auto made = std::make_shared<RowFilter>();
      ARROW_ASSIGN_OR_RAISE(made->filter_, filter.Bind(*schema));
      made->schema_ = std::move(schema);
      made->columns_ = columns;
      *out = std::move(made);
      return arrow::Status::OK();
    });
  }

  // Sets `out` to the rows for which the filter is true.
  arrow::Status Apply(const std::shared_ptr<arrow::RecordBatch>& batch,
                      std::shared_ptr<arrow::RecordBatch>* out) const noexcept {
    return Guarded([&]() -> arrow::Status {
      ARROW_ASSIGN_OR_RAISE(const arrow::Datum passes,
                            arrow::compute::ExecuteScalarExpression(filter_, *schema_, arrow::Datum(batch)));
      ARROW_ASSIGN_OR_RAISE(auto wanted, batch->SelectColumns(columns_));
      if (passes.is_scalar()) {
        const arrow::Scalar& all = *passes.scalar();
        *out = all.is_valid && static_cast<const arrow::BooleanScalar&>(all).value ? wanted : wanted->Slice(0, 0);
        return arrow::Status::OK();
      }
      return Select(*wanted, passes, out);
    });
  }

 private:
  static arrow::Status Select(const arrow::RecordBatch& wanted, const arrow::Datum& passes,
                              std::shared_ptr<arrow::RecordBatch>* out) {
    const arrow::ArrayData& mask = *passes.array();
    const int64_t rows = wanted.num_rows();
    std::shared_ptr<arrow::Buffer> bits = mask.buffers[1];
    // Where it is unknown whether a row passes, it does not.
    if (mask.GetNullCount() > 0) {
      ARROW_ASSIGN_OR_RAISE(bits, arrow::internal::BitmapAnd(arrow::default_memory_pool(), mask.buffers[0]->data(), mask.offset,
                                                             bits->data(), mask.offset, rows, 0));
    } else {
      ARROW_ASSIGN_OR_RAISE(bits, arrow::internal::CopyBitmap(arrow::default_memory_pool(), bits->data(), mask.offset, rows));
    }
    const int64_t left = arrow::internal::CountSetBits(bits->data(), 0, rows);
    std::vector<std::shared_ptr<arrow::ArrayData>> columns;
    for (const auto& column : wanted.column_data()) {
      const int64_t width = column->GetNullCount() == 0 ? FixedBits(*column->type) : 0;
      if (width != 64 && width != 32) {
        auto values = arrow::MakeArray(column);
        if (HasMatrix(*column->type)) ARROW_RETURN_NOT_OK(arrow::Concatenate({values}).Value(&values));
        ARROW_ASSIGN_OR_RAISE(const arrow::Datum some, arrow::compute::Filter(values, passes));
        columns.push_back(some.array());
        continue;
      }
      ARROW_ASSIGN_OR_RAISE(std::shared_ptr<arrow::Buffer> values, arrow::AllocateBuffer(left * width / 8));
      if (width == 64) {
        CopyPassing(column->GetValues<uint64_t>(1), bits->data(), rows, reinterpret_cast<uint64_t*>(values->mutable_data()));
      } else {
        CopyPassing(column->GetValues<uint32_t>(1), bits->data(), rows, reinterpret_cast<uint32_t*>(values->mutable_data()));
      }
      columns.push_back(arrow::ArrayData::Make(column->type, left, {nullptr, std::move(values)}, 0));
      columns.back()->dictionary = column->dictionary;
    }
    *out = arrow::RecordBatch::Make(wanted.schema(), left, std::move(columns));
    return arrow::Status::OK();
  }

  arrow::compute::Expression filter_;
  std::shared_ptr<arrow::Schema> schema_;
  std::vector<int> columns_;
};

}  // namespace marble
