// References to rows where they are stored, and how to copy them into a batch.
//
// Ownership: a reference borrows its source. Thread safety: pure.
#pragma once

#include <arrow/record_batch.h>

#include <array>
#include <bit>
#include <memory>
#include <span>
#include <utility>
#include <vector>

#include "lsm/bloom.hpp"
#include "lsm/gather.hpp"

namespace marble {

struct FoundRow {
  const Source* source = nullptr;  // null: there is no row
  uint32_t row = 0;

  bool exists() const { return source != nullptr; }
  const ColumnView& view(size_t column) const { return source->views[column]; }
  bool IsValid(size_t column) const {
    const ColumnView& values = view(column);
    return values.validity == nullptr || arrow::bit_util::GetBit(values.validity, values.offset + row);
  }
};

// `rows` as written by the entry at `index`.
inline Source SourceOf(const arrow::RecordBatch& rows, uint64_t index = 0) {
  Source source;
  source.rows = rows.num_rows();
  source.index = index;
  source.columns.reserve(rows.column_data().size());
  source.views.reserve(rows.column_data().size());
  for (const auto& column : rows.column_data()) AddColumn(&source, column);
  return source;
}

inline RowPlan PlanOf(std::span<const FoundRow> rows) {
  RowPlan plan;
  plan.rows.reserve(rows.size());
  // A plan may list a source twice, but each listing costs time for every column. This cache removes most repeats.
  std::array<uint32_t, 128> recent{};
  for (const auto& [source, row] : rows) {
    uint32_t& number = recent[reinterpret_cast<uintptr_t>(source) * 0x9e3779b97f4a7c15U >> 57];
    if (number >= plan.sources.size() || plan.sources[number] != source) {
      number = static_cast<uint32_t>(plan.sources.size());
      plan.sources.push_back(source);
    }
    plan.rows.push_back({number, row});
  }
  plan.FindSpans();
  return plan;
}

// Copies `rows` into new buffers. A missing row becomes nulls.
inline arrow::Result<std::shared_ptr<arrow::RecordBatch>> GatherRows(const std::shared_ptr<arrow::Schema>& schema, std::span<const FoundRow> rows) {
  const RowPlan plan = PlanOf(rows);
  arrow::ArrayDataVector columns(static_cast<size_t>(schema->num_fields()));
  for (int column = 0; column < schema->num_fields(); ++column) {
    ARROW_ASSIGN_OR_RAISE(columns[static_cast<size_t>(column)], GatherColumn(plan, column, schema->field(column)->type(), /*share=*/false));
  }
  return arrow::RecordBatch::Make(schema, std::ssize(rows), std::move(columns));
}

inline int64_t AboutBytes(const arrow::RecordBatch& rows) {
  int64_t bytes = 0;
  for (const auto& column : rows.column_data()) bytes += AboutBytes(*column);
  return bytes;
}

// The rows of a batch, grouped by key. Groups are numbered in the order in which their keys first appear.
struct KeyGroups {
  std::vector<uint32_t> group_of;  // by row
  std::vector<uint32_t> firsts;    // the first row of each group

  explicit KeyGroups(const KeyColumn& keys) : group_of(static_cast<size_t>(keys.rows)) {
    if (keys.rows == 1) {
      firsts.push_back(0);
      return;
    }
    constexpr uint32_t kFree = UINT32_MAX;
    std::vector<uint32_t> slots(std::bit_ceil(2 * group_of.size() + 1), kFree);
    // Seeded, so that no batch collides on purpose. The result does not depend on the seed.
    const auto seed = reinterpret_cast<uintptr_t>(slots.data());
    firsts.reserve(group_of.size());
    for (uint32_t row = 0; row < group_of.size(); ++row) {
      const std::string_view key = KeyBytes(keys, row);
      size_t slot = XXH3_64bits_withSeed(key.data(), key.size(), seed) & (slots.size() - 1);
      while (slots[slot] != kFree && KeyBytes(keys, firsts[slots[slot]]) != key) slot = (slot + 1) & (slots.size() - 1);
      if (slots[slot] == kFree) {
        slots[slot] = static_cast<uint32_t>(firsts.size());
        firsts.push_back(row);
      }
      group_of[row] = slots[slot];
    }
  }
};

}  // namespace marble
