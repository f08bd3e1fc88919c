// Rows that were written in former columns of their table, brought into its present ones.
//
// Ownership: what stays as it is is shared. Thread safety: pure functions.
// Invariants:
//   1. The key columns stay what they are: neither the order of rows nor encoded keys change.
//   2. Types have only become wider (marble/model/alteration.py): no cast loses anything of a row that can be seen, or fails. What later
//      rows hide may have whole numbers that are no floats.
#pragma once

#include "lsm/memtable.hpp"
#include "rows/null_column.hpp"

#include <arrow/array/array_base.h>
#include <arrow/array/util.h>
#include <arrow/buffer.h>
#include <arrow/compute/cast.h>
#include <arrow/record_batch.h>
#include <arrow/scalar.h>
#include <arrow/util/bit_util.h>

#include <algorithm>
#include <cstdint>
#include <cstring>
#include <memory>
#include <utility>
#include <vector>

namespace marble {

struct ColumnMapping {
  std::vector<int> from;  // For each present column its place among the former ones; -1: it was not there.
  std::shared_ptr<arrow::RecordBatch> defaults;  // One row of the present columns: what such a column has.

  // Whether this leads from `former` columns to those of `present`.
  arrow::Status Check(const Layout& former, const Layout& present) const {
    const auto columns = static_cast<size_t>(present.schema->num_fields());
    if (from.size() != columns || defaults == nullptr || defaults->num_rows() != 1 ||
        defaults->num_columns() != present.schema->num_fields()) {
      return arrow::Status::Invalid("a mapping has a place and a default for each of the ", columns, " columns");
    }
    for (int i = 0; i < present.schema->num_fields(); ++i) {
      if (!defaults->column(i)->type()->Equals(*present.schema->field(i)->type())) {
        return arrow::Status::Invalid("the default of column ", i, " is of another type");
      }
    }
    for (const int place : from) {
      if (place < -1 || place >= former.schema->num_fields()) return arrow::Status::Invalid("there is no column ", place);
    }
    if (!former.codec->schema()->Equals(*present.codec->schema(), /*check_metadata=*/false)) {
      return arrow::Status::Invalid("the key columns must stay as they are");
    }
    for (size_t i = 0; i < present.key.size(); ++i) {
      if (from[static_cast<size_t>(present.key[i])] != former.key[i]) {
        return arrow::Status::Invalid("the key columns must stay what they are");
      }
    }
    return arrow::Status::OK();
  }
};

using ColumnVector = std::vector<std::shared_ptr<arrow::ArrayData>>;

// Lets rows be null whose bit in `deleted`, a column of booleans, is set.
inline arrow::Status HideDeleted(const arrow::ArrayData& deleted, arrow::ArrayData* column) {
  ARROW_ASSIGN_OR_RAISE(std::shared_ptr<arrow::Buffer> validity, arrow::AllocateEmptyBitmap(column->length));
  int64_t nulls = 0;
  for (int64_t row = 0; row < column->length; ++row) {
    const bool gone = arrow::bit_util::GetBit(deleted.buffers[1]->data(), deleted.offset + row);
    arrow::bit_util::SetBitTo(validity->mutable_data(), row, !gone);
    nulls += gone ? 1 : 0;
  }
  if (nulls == 0) return arrow::Status::OK();
  column->buffers[0] = std::move(validity);
  column->null_count = nulls;
  return arrow::Status::OK();
}

// The columns of `schema` for `rows` rows that have the `former` ones. `deleted`: which of them are tombstones; null: none.
// `longer`: what this gave for as many rows or more, without tombstones; its defaults are shared.
inline arrow::Result<ColumnVector> MapColumns(const ColumnMapping& mapping, const arrow::Schema& schema,
                                              const ColumnVector& former, int64_t rows,
                                              const arrow::ArrayData* deleted, const ColumnVector* longer = nullptr) {
  ColumnVector columns;
  columns.reserve(mapping.from.size());
  for (size_t i = 0; i < mapping.from.size(); ++i) {
    const auto& type = schema.field(static_cast<int>(i))->type();
    if (mapping.from[i] < 0 && mapping.defaults->column(static_cast<int>(i))->IsNull(0)) {
      ARROW_ASSIGN_OR_RAISE(columns.emplace_back(), NullColumn(type, rows));
      continue;
    }
    if (mapping.from[i] < 0 && longer != nullptr) {
      columns.push_back((*longer)[i]->Slice(0, rows));
      continue;
    }
    if (mapping.from[i] < 0) {
      ARROW_ASSIGN_OR_RAISE(const auto value, mapping.defaults->column(static_cast<int>(i))->GetScalar(0));
      ARROW_ASSIGN_OR_RAISE(const auto filled, arrow::MakeArrayFromScalar(*value, rows));
      columns.push_back(filled->data()->Copy());
      if (deleted != nullptr) ARROW_RETURN_NOT_OK(HideDeleted(*deleted, columns.back().get()));
      continue;
    }
    const auto& column = former[static_cast<size_t>(mapping.from[i])];
    if (column->type->Equals(*type)) {
      columns.push_back(column);
      continue;
    }
    auto options = arrow::compute::CastOptions::Safe();
    options.allow_float_truncate = arrow::is_integer(column->type->id());
    ARROW_ASSIGN_OR_RAISE(const auto wider, arrow::compute::Cast(*arrow::MakeArray(column), type, options));
    columns.push_back(wider->data());
  }
  return columns;
}

// Cuts the sources of `run` that have so many rows that a default for each might pass the 2 GiB of a column. Arrow would not notice.
inline arrow::Status CutLongSources(const Layout& layout, Run* run) {
  constexpr int64_t kRowsMax = INT32_MAX / 256;  // DEFAULT_BYTES_MAX of marble/model/alteration.py
  const auto is_long = [](const Slot& slot) { return slot.live > 0 && !slot.source->columns.empty() && slot.source->rows > kRowsMax; };
  if (std::ranges::none_of(run->slots, is_long)) return arrow::Status::OK();
  std::vector<bool> chosen;
  for (const Slot& slot : run->slots) chosen.push_back(is_long(slot));
  ARROW_RETURN_NOT_OK(RewriteSlots(layout, chosen, /*tombstones=*/false, run));
  return std::ranges::none_of(run->slots, is_long) ? arrow::Status::OK() : arrow::Status::OutOfMemory("no room to copy rows");
}

// What a memtable held, in the columns of `layout`. Places of rows are copied, rows only where a column is new or wider.
inline arrow::Status MapState(const State& state, std::shared_ptr<const Layout> layout, const ColumnMapping& mapping,
                              std::shared_ptr<const State>* out) noexcept {
  return Guarded([&]() -> arrow::Status {
    ARROW_RETURN_NOT_OK(mapping.Check(*state.layout, *layout));
    auto mapped = std::make_shared<State>(state);
    std::shared_ptr<const Source> longest;
    for (auto& run : mapped->runs) {
      auto copy = std::make_shared<Run>();
      copy->words = Words(run->size);
      copy->refs = Words(run->size);
      std::memcpy(copy->words.get(), run->words.get(), run->size * sizeof(uint64_t));
      std::memcpy(copy->refs.get(), run->refs.get(), run->size * sizeof(uint64_t));
      copy->size = run->size;
      copy->tombstones = run->tombstones;
      copy->delta.store(run->delta.load(std::memory_order_relaxed), std::memory_order_relaxed);
      copy->slots = run->slots;
      ARROW_RETURN_NOT_OK(CutLongSources(*state.layout, copy.get()));
      for (Slot& slot : copy->slots) {
        if (slot.source == nullptr || slot.source->columns.empty()) continue;  // Let go, or the keys of a delete.
        auto source = std::make_shared<Source>();
        source->rows = slot.source->rows;
        source->keys = slot.source->keys;
        source->index = slot.source->index;
        source->indexes = slot.source->indexes;
        const ColumnVector* longer = longest != nullptr && longest->rows >= source->rows ? &longest->columns : nullptr;
        ARROW_ASSIGN_OR_RAISE(auto columns,
                              MapColumns(mapping, *layout->schema, slot.source->columns, source->rows, nullptr, longer));
        for (auto& column : columns) AddColumn(source.get(), std::move(column));
        if (longer == nullptr) longest = source;
        slot.row_bytes = source->RowBytes();
        slot.source = std::move(source);
      }
      run = std::move(copy);
    }
    mapped->layout = std::move(layout);
    *out = std::move(mapped);
    return arrow::Status::OK();
  });
}

}  // namespace marble
