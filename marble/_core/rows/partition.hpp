// Which partition of a table a row is in, by the encoded values of the columns that the table is divided by.
//
// The number of a partition is the upper half of XXH3-64 of the key, scaled to the number of partitions. It is part of the stored format:
// another one would look for rows where they are not.
// Ownership: nothing is kept.
// Thread safety: pure functions.
// Invariants: every row is in exactly one partition; rows of one partition keep their order, so that of equal keys the last one counts.
#pragma once

#include "lsm/bloom.hpp"
#include "rows/key_codec.hpp"

#include <arrow/record_batch.h>
#include <arrow/result.h>

#include <algorithm>
#include <cstdint>
#include <string>
#include <string_view>
#include <vector>

namespace marble {

// Puts rows in order of their places. `next` has at i + 1 how many are in place i.
inline void Arrange(const std::vector<uint32_t>& places, std::vector<int64_t>* next, std::vector<int64_t>* rows, std::vector<int64_t>* ends) {
  for (size_t i = 1; i < next->size(); ++i) (*next)[i] += (*next)[i - 1];
  ends->assign(next->begin() + 1, next->end());
  rows->resize(places.size());
  for (size_t row = 0; row < places.size(); ++row) (*rows)[static_cast<size_t>((*next)[places[row]]++)] = static_cast<int64_t>(row);
}

// Whether all keys lie from `lower` on and before `upper` (null: to the end).
inline bool AllWithin(const KeyColumn& keys, std::string_view lower, const std::string_view* upper) {
  for (int64_t row = 0; row < keys.rows; ++row) {
    const std::string_view key = KeyBytes(keys, row);
    if (key < lower || (upper != nullptr && key >= *upper)) return false;
  }
  return true;
}

// `rows` gets the numbers of all rows, range by range, and `ends` where each range ends in them. Range i begins at starts[i], the first one
// before all keys; starts ascend. Rows of one range keep their order.
inline void DivideAt(const KeyColumn& keys, const std::vector<std::string>& starts, std::vector<int64_t>* rows, std::vector<int64_t>* ends) {
  std::vector<uint32_t> found(static_cast<size_t>(keys.rows));
  std::vector<int64_t> next(starts.size() + 1);
  for (int64_t row = 0; row < keys.rows; ++row) {
    const auto after = std::upper_bound(starts.begin() + 1, starts.end(), KeyBytes(keys, row));
    found[static_cast<size_t>(row)] = static_cast<uint32_t>(after - starts.begin() - 1);
    ++next[static_cast<size_t>(after - starts.begin())];
  }
  Arrange(found, &next, rows, ends);
}

inline int64_t PartitionOf(uint64_t hash, int64_t partitions) noexcept {
  return static_cast<int64_t>((hash >> 32) * static_cast<uint64_t>(partitions) >> 32);
}

inline int64_t PartitionOfKey(const std::string& key, int64_t partitions) noexcept { return PartitionOf(HashKey(key), partitions); }

// The keys of `rows`, whose columns are found by their names.
inline arrow::Result<std::shared_ptr<const KeyColumn>> KeysIn(const KeyCodec& codec, const arrow::RecordBatch& rows) {
  std::vector<std::shared_ptr<arrow::ArrayData>> columns;
  for (const auto& field : codec.schema()->fields()) {
    const int column = rows.schema()->GetFieldIndex(field->name());
    if (column < 0) return arrow::Status::Invalid("there is no column ", field->name());
    columns.push_back(rows.column_data(column));
  }
  return codec.EncodeColumns(columns, rows.num_rows());
}

// The place in which `place_of` finds the key of each row of `rows`; -1: they have several.
template <typename PlaceOf>
arrow::Result<int64_t> OnePlace(const KeyCodec& codec, const arrow::RecordBatch& rows, PlaceOf place_of) {
  ARROW_ASSIGN_OR_RAISE(const auto keys, KeysIn(codec, rows));
  int64_t found = -1;
  for (int64_t row = 0; row < keys->rows; ++row) {
    const int64_t place = place_of(KeyBytes(*keys, row));
    if (row > 0 && place != found) return -1;
    found = place;
  }
  return found;
}
inline arrow::Result<int64_t> OnePartition(const KeyCodec& codec, const arrow::RecordBatch& rows, int64_t partitions) {
  return OnePlace(codec, rows, [partitions](std::string_view key) { return PartitionOf(HashKey(key), partitions); });
}
// `starts`: as for `DivideAt`.
inline arrow::Result<int64_t> OneRange(const KeyCodec& codec, const arrow::RecordBatch& rows, const std::vector<std::string>& starts) {
  return OnePlace(codec, rows, [&starts](std::string_view key) { return std::upper_bound(starts.begin() + 1, starts.end(), key) - starts.begin() - 1; });
}

// `rows` gets the numbers of all rows, partition by partition, and `ends` where each partition ends in them.
inline void DivideKeys(const KeyColumn& keys, int64_t partitions, std::vector<int64_t>* rows, std::vector<int64_t>* ends) {
  std::vector<uint32_t> found(static_cast<size_t>(keys.rows));
  std::vector<int64_t> next(static_cast<size_t>(partitions) + 1);
  for (int64_t row = 0; row < keys.rows; ++row) {
    const int64_t partition = PartitionOf(HashKey(KeyBytes(keys, row)), partitions);
    found[static_cast<size_t>(row)] = static_cast<uint32_t>(partition);
    ++next[static_cast<size_t>(partition) + 1];
  }
  Arrange(found, &next, rows, ends);
}

}  // namespace marble
