// Decodes and validates the payload of one condition or operation, and converts it to the table's current schema.
//
// Ownership: results share the payload's memory. Thread safety: `DecodeRows`, `DecodeRange` and `KeysOfPart` are pure.
#pragma once

#include <arrow/compute/cast.h>

#include <memory>
#include <string>
#include <utility>
#include <vector>

#include "apply/change_parts.hpp"
#include "apply/entry_context.hpp"
#include "apply/values.hpp"
#include "apply/writable_table.hpp"

namespace marble {

constexpr size_t kBoundBytesMax = 256 << 10;  // BOUND_BYTES_MAX

inline bool HasBounds(const arrow::DataType& type) {
  return type.id() != arrow::Type::BOOL && type.id() != arrow::Type::FIXED_SIZE_BINARY && HasOrderedValues(type);
}

// The rows of `part`, which was proposed for the schema version `table`. Fails if they break a rule of marble/model/schema.py.
inline Result<std::shared_ptr<RecordBatch>> DecodeRows(const ChangePart& part, const PlainTable& table) {
  ARROW_ASSIGN_OR_RAISE(const auto schema, SchemaOf(part, table));
  ARROW_ASSIGN_OR_RAISE(auto rows, DecodePayload(part.payload, schema));
  if (rows->num_rows() == 0 || !IsValid(*rows)) return Status::Invalid("no valid rows");
  const auto& columns = rows->column_data();
  if (table.BreaksKeys(*rows, part.kind == kWrite)) return Status::Invalid("a key is null or NaN");
  for (size_t i = 0; part.kind == kWrite && i < columns.size(); ++i) {
    if (HasForbiddenNull(*schema->fields()[i], *columns[i], 0, rows->num_rows())) return Status::Invalid("a required value is null");
  }
  for (size_t i = table.key.size(); (part.kind == kAtLeast || part.kind == kAtMost) && i < columns.size(); ++i) {
    if (!HasBounds(*columns[i]->type)) return Status::Invalid("a bound on values without order");
  }
  if (part.kind == kAdd && (rows->num_rows() != 1 || HasNull(*rows))) return Status::Invalid("an addition needs one row without nulls");
  return rows;
}

// The first two columns of each row.
inline Result<std::vector<KeyRange>> RangesIn(const RecordBatch& rows) {
  if (rows.num_rows() == 0 || !IsValid(rows) || rows.column_data(0)->GetNullCount() != 0) return Status::Invalid("no key range");
  const ColumnView lowers = ViewColumn(*rows.column_data(0)), uppers = ViewColumn(*rows.column_data(1));
  std::vector<KeyRange> ranges;
  for (uint32_t row = 0; row < rows.num_rows(); ++row) {
    KeyRange& range = ranges.emplace_back(std::string(BytesAt<int32_t>(lowers, row)));
    if (!rows.column_data(1)->IsNull(row)) range.upper = BytesAt<int32_t>(uppers, row);
    if (range.lower.size() > kBoundBytesMax || (range.upper && range.upper->size() > kBoundBytesMax)) return Status::Invalid("a bound is too long");
  }
  return ranges;
}

inline Result<KeyRange> DecodeRange(const ChangePart& part) {
  static const auto kBounds = arrow::schema({arrow::field("lower", arrow::binary(), false), arrow::field("upper", arrow::binary())});
  ARROW_ASSIGN_OR_RAISE(const auto row, DecodePayload(part.payload, kBounds));
  if (row->num_rows() != 1) return Status::Invalid("no key range");
  ARROW_ASSIGN_OR_RAISE(auto ranges, RangesIn(*row));
  return std::move(ranges[0]);
}

inline Result<int64_t> DecodeWatermark(const ChangePart& part) {
  static const auto kSchema = arrow::schema({arrow::field("time_us", arrow::int64(), false)});
  ARROW_ASSIGN_OR_RAISE(const auto row, DecodePayload(part.payload, kSchema));
  if (row->num_rows() != 1 || !IsValid(*row) || HasNull(*row)) return Status::Invalid("no watermark");
  return NumberAt<int64_t>(ViewColumn(*row->column_data(0)), 0);
}

// A watermark may expire any row, and the keys of appended rows are not known before they are applied.
inline bool NeedsWholeTable(const ChangePart& part, const PlainTable& table) { return part.kind == kWatermark || (part.kind == kWrite && table.appends); }

// The payload of a kRangesUnchanged.
struct ReadRanges {
  std::vector<KeyRange> ranges;
  uint64_t known = 0;  // The reader knew what the entry at this log index wrote.
};
constexpr uint64_t kOnlyLocks = UINT64_MAX;  // As its `since`: the ranges are only to be locked.

inline Result<ReadRanges> DecodeReadRanges(const ChangePart& part) {
  static const auto kSchema = arrow::schema(
      {arrow::field("lower", arrow::binary(), false), arrow::field("upper", arrow::binary()), arrow::field("known", arrow::uint64(), false)});
  ARROW_ASSIGN_OR_RAISE(const auto rows, DecodePayload(part.payload, kSchema));
  ARROW_ASSIGN_OR_RAISE(auto ranges, RangesIn(*rows));
  return ReadRanges{std::move(ranges), NumberAt<uint64_t>(ViewColumn(*rows->column_data(2)), 0)};
}

// Gives the encoded keys, or the ranges, that `part` reads or changes. The key of a lease is its name.
inline Status KeysOfPart(const ChangePart& part, const PlainTable& table, std::vector<std::string>* keys, std::vector<KeyRange>* ranges) noexcept {
  return Guarded([&]() -> Status {
    if (NeedsWholeTable(part, table)) {
      ranges->emplace_back();
      return Status::OK();
    }
    if (part.kind == kDeleteRange) return DecodeRange(part).Value(&ranges->emplace_back());
    if (part.kind == kRangesUnchanged) return DecodeReadRanges(part).Map([](ReadRanges read) { return std::move(read.ranges); }).Value(ranges);
    ARROW_ASSIGN_OR_RAISE(const auto rows, DecodeRows(part, table));
    arrow::ArrayDataVector columns;
    for (const int place : KeyPlaces(part, table)) columns.push_back(rows->column_data(place));
    ARROW_ASSIGN_OR_RAISE(const auto encoded, table.codec->EncodeColumns(columns, rows->num_rows()));
    const ColumnView names = ViewColumn(*columns[0]);
    for (uint32_t row = 0; row < rows->num_rows(); ++row) keys->emplace_back(part.table == kLeases ? BytesAt<int32_t>(names, row) : KeyBytes(*encoded, row));
    return Status::OK();
  });
}

// Turns an error of decoding into a refusal.
template <typename T>
Result<T> OrMalformed(Result<T> decoded, EntryContext* context) {
  if (decoded.ok() || decoded.status().IsOutOfMemory()) return decoded;
  return context->Refuse({"malformed"});
}

// The payload of a part, in the table's current schema.
class PartRows {
 public:
  std::shared_ptr<RecordBatch> rows;  // a write's rows; else the key columns, followed by the values of `columns`
  std::vector<int> columns;           // the table's columns that the part names
  arrow::ArrayDataVector key_columns;
  std::shared_ptr<const KeyColumn> keys;  // null for a write that needs none

  // Refuses a part that is malformed, or whose keys are locked or in another partition.
  Status Read(const ChangePart& part, const WritableTable& target, EntryContext* context) {
    const PlainTable& table = target.table;
    const PreviousSchema* previous = part.table == table.id ? nullptr : &target.previous.at(part.table);
    const PlainTable& written = previous == nullptr ? table : previous->table;
    ARROW_ASSIGN_OR_RAISE(rows, OrMalformed(DecodeRows(part, written), context));
    const bool blind = part.kind == kWrite && table.operators.empty() && !target.keeps_before;
    const bool may_conflict = !target.locks.empty() && !context->owns_locks;
    if (!blind || may_conflict || table.lower) {
      key_columns.reserve(table.key.size());
      for (size_t i = 0; i < table.key.size(); ++i) key_columns.push_back(rows->column_data(part.kind == kWrite ? written.key[i] : static_cast<int>(i)));
      ARROW_ASSIGN_OR_RAISE(keys, table.codec->EncodeColumns(key_columns, rows->num_rows()));
    }
    if (may_conflict && (NeedsWholeTable(part, table) || target.locks.Conflicts(*keys))) return context->Refuse({"locked"});
    if (part.kind == kWrite && previous != nullptr) ARROW_RETURN_NOT_OK(ConvertRows(*previous, table, context));
    if (!part.is_condition() && table.lower && !Within(*table.lower, table.upper)) return context->Refuse({"moved"});
    return Status::OK();
  }

  // Sets `columns`, and converts the values to their current types. Refuses a part that names a dropped column.
  Status ResolveColumns(const ChangePart& part, const WritableTable& target, EntryContext* context) {
    const PlainTable& table = target.table;
    if (part.table == table.id) {
      for (const std::string& name : part.columns) columns.push_back(table.schema->GetFieldIndex(name));
      return Status::OK();
    }
    const auto& [written, mapping] = target.previous.at(part.table);
    for (const std::string& name : part.columns) {
      const auto found = std::ranges::find(mapping.from, written.schema->GetFieldIndex(name));
      if (found == mapping.from.end()) return context->Refuse({.code = "column_dropped", .text = name});
      columns.push_back(static_cast<int>(found - mapping.from.begin()));
    }
    arrow::FieldVector fields = table.codec->schema()->fields();
    arrow::ArrayDataVector values = rows->column_data();
    for (const int column : columns) {
      const auto& field = table.schema->field(column);
      fields.push_back(arrow::field(field->name(), part.kind == kAdd ? AddendType(field->type()) : field->type()));
      ARROW_RETURN_NOT_OK(Cast(fields.back()->type(), &values[fields.size() - 1], context));
    }
    rows = RecordBatch::Make(arrow::schema(std::move(fields)), rows->num_rows(), std::move(values));
    return Status::OK();
  }

  bool Within(const std::string& lower, const std::optional<std::string>& upper) const {
    const std::string_view end = upper ? std::string_view(*upper) : std::string_view();
    return AllWithin(*keys, lower, upper ? &end : nullptr);
  }

 private:
  // Types only become wider, but a float does not hold every integer.
  static Status Cast(const std::shared_ptr<arrow::DataType>& type, std::shared_ptr<arrow::ArrayData>* column, EntryContext* context) {
    if ((*column)->type->Equals(*type)) return Status::OK();
    const auto cast = arrow::compute::Cast(*arrow::MakeArray(*column), type);
    if (cast.status().IsInvalid()) {
      const std::string text = arrow::internal::JoinToString((*column)->type->ToString(), "\n", type->ToString(), "\n", cast.status().message());
      return context->Refuse({.code = "cast_failed", .text = text});
    }
    ARROW_RETURN_NOT_OK(cast.status());
    *column = (*cast)->data();
    return Status::OK();
  }

  Status ConvertRows(const PreviousSchema& previous, const PlainTable& table, EntryContext* context) {
    const auto& [from, defaults] = previous.mapping;
    const int64_t count = rows->num_rows();
    arrow::ArrayDataVector values = rows->column_data();
    for (size_t i = 0; i < from.size(); ++i) {
      const arrow::ArrayData& value = *defaults->column_data()[i];
      if (from[i] >= 0) {
        ARROW_RETURN_NOT_OK(Cast(value.type, &values[static_cast<size_t>(from[i])], context));
      } else if (arrow::is_binary_like(value.type->id()) && value.IsValid(0) && count * std::ssize(BytesAt<int32_t>(ViewColumn(value), 0)) > INT32_MAX) {
        return context->Refuse({.code = "default_too_large", .number = static_cast<uint64_t>(count)});
      }
    }
    ARROW_ASSIGN_OR_RAISE(values, MapColumns(previous.mapping, *table.schema, values, count, nullptr, count == 1 ? &defaults->column_data() : nullptr));
    rows = RecordBatch::Make(table.schema, count, std::move(values));
    return Status::OK();
  }
};

}  // namespace marble
