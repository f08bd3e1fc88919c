// Tables whose small writes need no look of Python's: see marble/_core/plain.py.
//
// Ownership: a table's description is its holder's. Thread safety: pure.
#pragma once

#include <algorithm>
#include <cstdint>
#include <memory>
#include <numeric>
#include <optional>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "arrow/api.h"
#include "arrow/util/byte_size.h"
#include "rows/expiry.hpp"
#include "rows/partition.hpp"
#include "rows/row_rules.hpp"
#include "rows/valid_rows.hpp"

namespace marble {

constexpr uint8_t kWrite = 3;   // EntryKind.WRITE
constexpr uint8_t kDelete = 4;  // EntryKind.DELETE

// The bytes that columns keep alive; what two of them share counts twice.
inline int64_t BytesOfBuffers(const std::vector<std::shared_ptr<arrow::ArrayData>>& columns) {
  int64_t bytes = 0;
  for (const auto& column : columns) {
    for (const auto& buffer : column->buffers) bytes += buffer == nullptr ? 0 : buffer->size();
    bytes += BytesOfBuffers(column->child_data);
  }
  return bytes;
}
inline int64_t BytesOfBuffers(const arrow::RecordBatch& rows) { return BytesOfBuffers(rows.column_data()); }

// What a write counts as: the bytes that it refers to, told exactly only where that matters.
inline int64_t BytesOf(const arrow::RecordBatch& rows) {
  const int64_t total = BytesOfBuffers(rows);
  return total <= 64 * 1024 ? total : arrow::util::ReferencedBufferSize(rows).ValueOr(total);
}

// For a message of about `bytes`. Any caller may be the one who sends, and Arrow's usual allocator would keep up to 4 MiB for each thread that ever did.
inline arrow::MemoryPool* PoolForMessage(int64_t bytes) { return bytes <= 512 << 10 ? arrow::system_memory_pool() : arrow::default_memory_pool(); }

// How many columns there are, with those in them.
inline int64_t CountColumns(const std::vector<std::shared_ptr<arrow::ArrayData>>& columns) {
  int64_t count = 0;
  for (const auto& column : columns) count += 1 + CountColumns(column->child_data);
  return count;
}
// What the message of `rows` takes beside their buffers, at most.
inline int64_t OverheadMax(const arrow::RecordBatch& rows) { return 4096 + 512 * CountColumns(rows.column_data()); }

// Behind kNone in the order of MERGE_OPERATORS.
enum class MergeOperator : uint8_t { kNone, kSum, kMin, kMax, kCount, kAppend, kLast, kBitOr, kKeepFirst, kKeepLargest, kKeepSmallest };

// Whether a column that counts rows is given a number other than 0 or 1, which merging would discard.
inline bool HasCounts(const arrow::ArrayData& column) {
  for (int64_t row = 0; row < column.length; ++row) {
    if (column.IsValid(row) && column.GetValues<uint64_t>(1)[row] > 1) return true;
  }
  return false;
}

// What is written into a table, or deleted from it: then the columns are the key's.
struct PlainTable {
  uint32_t id = 0;
  uint8_t kind = kWrite;
  std::shared_ptr<arrow::Schema> schema;
  std::vector<int> key;  // in the key's order
  std::shared_ptr<const KeyCodec> codec;
  std::optional<std::string> lower, upper;  // The keys that a partition takes; without `lower` all.
  Expiry expiry;
  std::vector<MergeOperator> operators;         // of each column; none: a row replaces the one with its key
  std::shared_ptr<arrow::RecordBatch> lacking;  // one row of the columns that a writer may leave out; null: there are none
  int64_t rows_max = INT64_MAX;                 // of one write in a previous schema, whose new columns each replica fills in
  bool appends = false;                         // The last two key columns are the log index and the row's place in its entry.

  // Whether an addition or an update may name it.
  bool IsSettable(int column) const { return operators.empty() && !appends && !IsKey(column) && !(expiry.stamped && column == expiry.column); }
  // `is_row`: `rows` have all columns; else they begin with the key's.
  bool BreaksKeys(const arrow::RecordBatch& rows, bool is_row) const {
    for (size_t i = 0; i < key.size(); ++i) {
      if (BreaksKey(*rows.column_data()[is_row ? static_cast<size_t>(key[i]) : i], codec->parts()[i].nullable)) return true;
    }
    return is_row && codec->parts()[0].nullable && HasEmptyRow(rows);
  }

  // `places`: where the key's columns are in `rows`. Null: they cannot be encoded.
  std::shared_ptr<const KeyColumn> EncodeKeys(const arrow::RecordBatch& rows, const std::vector<int>& places) const {
    const auto keys = rows.SelectColumns(places);
    std::shared_ptr<const KeyColumn> encoded;
    return codec != nullptr && keys.ok() && codec->Encode(**keys, &encoded).ok() ? encoded : nullptr;
  }
  bool TakesKeys(const arrow::RecordBatch& rows, const std::vector<int>& places) const {
    if (!lower.has_value()) return true;
    const auto keys = EncodeKeys(rows, places);
    const std::string_view end = upper.has_value() ? std::string_view(*upper) : std::string_view();
    return keys != nullptr && AllWithin(*keys, *lower, upper.has_value() ? &end : nullptr);
  }

  // Whether `rows`, which have this schema, are right.
  bool Holds(const arrow::RecordBatch& rows) const {
    if (rows.num_rows() == 0 || !IsValid(rows) || BreaksKeys(rows, /*is_row=*/true)) return false;
    const auto& columns = rows.column_data();
    for (size_t i = 0; i < columns.size(); ++i) {
      if (HasForbiddenNull(*schema->fields()[i], *columns[i], 0, rows.num_rows())) return false;
      if (i < operators.size() && operators[i] == MergeOperator::kCount && HasCounts(*columns[i])) return false;
    }
    return TakesKeys(rows, key);
  }
  // Whether the first columns of `rows` are keys that are right.
  bool HoldsKeys(const arrow::RecordBatch& rows) const {
    if (rows.num_rows() == 0 || !IsValid(rows) || BreaksKeys(rows, /*is_row=*/false)) return false;
    std::vector<int> places(key.size());
    std::iota(places.begin(), places.end(), 0);
    return TakesKeys(rows, places);
  }
  bool IsKey(int column) const { return std::find(key.begin(), key.end(), column) != key.end(); }
  // Whether a write of `rows` is right.
  bool Fits(const arrow::RecordBatch& rows) const {
    const auto& other = rows.schema();
    return rows.num_rows() <= rows_max && (other == schema || other->Equals(*schema, /*check_metadata=*/true)) && Holds(rows);
  }
};

}  // namespace marble
