// A range of few keys that a transaction deletes: which keys these are. To drop whole files and memtables is for marble/lsm/tree.py.
//
// Ownership: what is returned owns its memory. Thread safety: pure.
// Invariant: what is returned is right for its table, and complete. Anything else is an error, and Python deletes the range, or says what is wrong.
#pragma once

#include <memory>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "apply/change_parts.hpp"
#include "lsm/small_scan.hpp"

namespace marble {

constexpr uint64_t kRangeKeysMax = 256;

// The ends that `part` has in its payload, a row of RANGE_SCHEMA.
inline Result<KeyRange> RangeOf(const ChangePart& part, const PlainTable& table) {
  static const auto kEnds = arrow::schema({arrow::field("lower", arrow::binary(), false), arrow::field("upper", arrow::binary())});
  ARROW_ASSIGN_OR_RAISE(const auto row, DecodePayload(part.payload, kEnds));
  if (row->num_rows() != 1 || !row->ValidateFull().ok() || row->column(0)->IsNull(0)) return Status::Invalid("no range of keys");
  const auto end = [&row](int column) { return arrow::BinaryArray(row->column_data(column)).GetString(0); };
  KeyRange range{end(0)};
  if (!row->column(1)->IsNull(0)) range.upper = end(1);
  if (table.lower.has_value() && !KeyRange{*table.lower, table.upper}.Covers(range)) return Status::Invalid("keys of another partition");
  return range;
}

// Those of the rows that `reader` has within `range`, encoded.
inline Result<std::vector<std::string>> KeysWithin(const LsmReader& reader, const KeyRange& range) {
  ScanOptions options;
  options.columns = reader.layout()->key;
  options.lower = range.lower;
  options.has_upper = range.upper.has_value();
  options.upper = range.upper.value_or("");
  options.limit = kRangeKeysMax + 1;
  std::shared_ptr<RecordBatch> rows;
  ARROW_RETURN_NOT_OK(ScanSmall(reader, std::move(options), &rows));
  if (rows == nullptr || static_cast<uint64_t>(rows->num_rows()) > kRangeKeysMax) return Status::CapacityError("too many keys for here");
  ARROW_ASSIGN_OR_RAISE(const auto encoded, reader.layout()->codec->EncodeColumns(rows->column_data(), rows->num_rows()));
  std::vector<std::string> keys;
  for (int64_t row = 0; row < encoded->rows; ++row) keys.emplace_back(KeyBytes(*encoded, row));
  return keys;
}

}  // namespace marble
