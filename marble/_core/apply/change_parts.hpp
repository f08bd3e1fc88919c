// Encodes and decodes the parts of a data entry: its conditions and operations (the format is in marble/lsm/payload.py).
//
// Ownership: decoded parts share the payload's memory. Thread safety: pure.
#pragma once

#include <algorithm>
#include <cstdint>
#include <memory>
#include <numeric>
#include <span>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "arrow/util/utf8.h"
#include "raft/entry_batch.hpp"
#include "rows/joined_columns.hpp"
#include "rows/plain_table.hpp"

namespace marble {

// ConditionKind.
constexpr uint8_t kAbsent = 65;
constexpr uint8_t kExists = 66;
constexpr uint8_t kEquals = 67;
constexpr uint8_t kUnchanged = 68;
constexpr uint8_t kAtLeast = 69;
constexpr uint8_t kAtMost = 70;
constexpr uint8_t kRangesUnchanged = 73;
// EntryKind.ADD, STEP, UPDATE and WATERMARK, which are only parts.
constexpr uint8_t kAdd = 71;
constexpr uint8_t kStep = 72;
constexpr uint8_t kUpdate = 74;
constexpr uint8_t kWatermark = 75;

constexpr uint32_t kLeases = 0;  // The number that no table has: see marble/model/leases.py.

constexpr size_t kPartsMax = 64;         // of a transaction that the leader encodes itself
constexpr size_t kOperationsMax = 4096;  // TRANSACTION_OPERATIONS_MAX
constexpr size_t kColumnsMax = 1024;     // COLUMNS_MAX

struct ChangePart {
  uint8_t kind = 0;
  uint32_t table = 0;
  std::shared_ptr<Buffer> payload;
  std::vector<std::string> columns = {};  // what it compares, adds to or sets
  uint64_t since = 0;                     // of a kUnchanged or kRangesUnchanged

  bool is_condition() const { return (kind >= kAbsent && kind <= kAtMost) || kind == kRangesUnchanged; }
  bool changes_columns() const { return kind == kAdd || kind == kUpdate; }
  bool names_columns() const { return kind == kEquals || kind == kAtLeast || kind == kAtMost || changes_columns(); }
};

inline bool HasNull(const RecordBatch& rows) {
  const auto& columns = rows.column_data();
  return std::any_of(columns.begin(), columns.end(), [](const auto& column) { return column->GetNullCount() != 0; });
}

// The columns of a transaction's payload, as spans: building arrays would cost more than applying a small transaction.
struct PartColumns {
  std::span<const uint8_t> kinds;
  std::span<const uint32_t> tables;
  DirectTexts payloads;
  std::span<const int32_t> lists;  // where each part's column names end; this and the rest only if `conditional`
  DirectTexts names;
  std::span<const uint64_t> since;
  std::shared_ptr<Buffer> memory;  // holds `payloads`

  Status Read(const std::shared_ptr<Buffer>& payload, bool conditional) {
    if (!ReadDirect(payload, conditional)) ARROW_RETURN_NOT_OK(ReadBatch(payload, conditional));
    return kinds.size() <= kOperationsMax ? Status::OK() : Status::Invalid(kinds.size(), " parts");
  }
  std::shared_ptr<Buffer> Payload(size_t row) const {
    return arrow::SliceBuffer(memory, payloads[row].data() - memory->data_as<char>(), std::ssize(payloads[row]));
  }

 private:
  // The IPC layout that marble and Arrow C++ write.
  bool ReadDirect(const std::shared_ptr<Buffer>& payload, bool conditional) {
    DirectReader reader(memory = payload);
    if (!reader.Open()) return false;
    const size_t rows = reader.rows();
    if (!reader.TakeValues(rows, &kinds) || !reader.TakeValues(rows, &tables) || !reader.TakeTexts(rows, &payloads)) return false;
    if (!conditional) return reader.at_end();
    if (!reader.TakeEnds(rows, &lists) || !reader.TakeTexts(static_cast<size_t>(lists.back()), &names) || !reader.TakeValues(rows, &since)) return false;
    arrow::util::InitializeUTF8();
    for (size_t at = 0; at + 1 < names.ends.size(); ++at) {
      if (!arrow::util::ValidateUTF8(names[at])) return false;
    }
    return reader.at_end();
  }

  // Any other valid IPC layout.
  Status ReadBatch(const std::shared_ptr<Buffer>& payload, bool conditional) {
    const auto column = [](const char* name, std::shared_ptr<arrow::DataType> type) { return arrow::field(name, std::move(type), false); };
    arrow::FieldVector fields{column("kind", arrow::uint8()), column("table", arrow::uint32()), column("payload", arrow::binary())};
    if (conditional) fields.insert(fields.end(), {column("columns", arrow::list(column("item", arrow::utf8()))), column("since", arrow::uint64())});
    ARROW_ASSIGN_OR_RAISE(batch_, DecodePayload(payload, arrow::schema(std::move(fields))));
    ARROW_RETURN_NOT_OK(batch_->ValidateFull());
    const auto& columns = batch_->column_data();
    if (batch_->num_rows() == 0 || HasNull(*batch_) || (conditional && columns[3]->child_data[0]->GetNullCount() != 0)) {
      return Status::Invalid("no parts, or a null in a part");
    }
    const auto rows = static_cast<size_t>(batch_->num_rows());
    const auto texts = [](const arrow::ArrayData& data) {
      const size_t ends = data.length == 0 ? 0 : static_cast<size_t>(data.length) + 1;
      return DirectTexts{{data.GetValues<int32_t>(1), ends}, data.buffers[2] == nullptr ? std::span<const char>() : data.buffers[2]->span_as<char>()};
    };
    kinds = {columns[0]->GetValues<uint8_t>(1), rows};
    tables = {columns[1]->GetValues<uint32_t>(1), rows};
    payloads = texts(*columns[2]);
    memory = columns[2]->buffers[2];
    if (!conditional) return Status::OK();
    lists = {columns[3]->GetValues<int32_t>(1), rows + 1};
    names = texts(*columns[3]->child_data[0]);
    since = {columns[4]->GetValues<uint64_t>(1), rows};
    return Status::OK();
  }

  std::shared_ptr<RecordBatch> batch_;
};

// Whether an entry of `kind` may have `part`, behind parts of which the last is `before`; null: there are none.
inline bool MayHave(uint8_t kind, const ChangePart& part, const ChangePart* before) {
  if (part.kind == kWrite || part.kind == kDelete || part.kind == kDeleteRange) return true;
  if (kind == kAdjustment || kind == kJoint) return part.changes_columns() || part.kind == kWatermark || part.is_condition();
  return kind == kConditional && part.is_condition() && part.kind <= kUnchanged && (before == nullptr || before->is_condition());
}

// The conditions and operations of a data entry, in order. The first part of a JOINT, which names the step, is left out.
// Returns Invalid if the entry is malformed. The parts' own payloads are not checked.
inline Result<std::vector<ChangePart>> PartsOf(uint8_t kind, uint32_t table, std::shared_ptr<Buffer> payload) {
  std::vector<ChangePart> parts;
  if (kind == kWrite || kind == kDelete || kind == kDeleteRange || kind == kExpire) {
    parts.push_back({kind, table, std::move(payload)});
    return parts;
  }
  if (kind != kTransaction && kind != kConditional && kind != kAdjustment && kind != kJoint) return Status::Invalid("an entry of kind ", int{kind});
  PartColumns all;
  ARROW_RETURN_NOT_OK(all.Read(payload, kind != kTransaction));
  parts.reserve(all.kinds.size());
  for (size_t row = 0; row < all.kinds.size(); ++row) {
    const size_t bytes = all.payloads[row].size();
    if (bytes == 0 || bytes % kPayloadAlignment != 0) return Status::Invalid("a part of ", bytes, " bytes");
    if (kind == kJoint && row == 0 && all.kinds[row] == kStep) continue;
    ChangePart part{all.kinds[row], all.tables[row], all.Payload(row)};
    if (!MayHave(kind, part, parts.empty() ? nullptr : &parts.back())) return Status::Invalid("a part of kind ", int{part.kind});
    if (part.is_condition() || part.changes_columns()) {
      for (int32_t at = all.lists[row]; at < all.lists[row + 1]; ++at) part.columns.emplace_back(all.names[static_cast<size_t>(at)]);
    }
    if (part.is_condition() && (part.names_columns() == part.columns.empty() || part.columns.size() > kColumnsMax)) {
      return Status::Invalid("a condition names ", part.columns.size(), " columns");
    }
    if (part.kind == kUnchanged || part.kind == kRangesUnchanged) part.since = all.since[row];
    parts.push_back(std::move(part));
  }
  if (kind == kConditional && !parts.front().is_condition()) return Status::Invalid("there are no conditions");
  return parts;
}

// The payload that `PartsOf` reads. `conditional`: as that of an entry with conditions.
inline Result<std::shared_ptr<Buffer>> EncodeParts(const std::vector<ChangePart>& parts, bool conditional) {
  std::vector<uint8_t> kinds;
  std::vector<uint32_t> tables, payload_ends{0}, list_ends{0}, name_ends{0};
  std::vector<uint64_t> since;
  std::string payloads, names;
  int64_t bytes = 0;
  for (const ChangePart& part : parts) bytes += part.payload->size();
  if (bytes >= INT32_MAX) return Status::CapacityError("parts of ", bytes, " bytes do not fit one entry");
  ARROW_RETURN_NOT_OK(Guarded([&] {
    payloads.reserve(static_cast<size_t>(bytes));
    return Status::OK();
  }));
  for (const ChangePart& part : parts) {
    kinds.push_back(part.kind);
    tables.push_back(part.table);
    payload_ends.push_back(static_cast<uint32_t>(payloads.append(std::string_view(*part.payload)).size()));
    for (const std::string& name : part.columns) name_ends.push_back(static_cast<uint32_t>(names.append(name).size()));
    list_ends.push_back(static_cast<uint32_t>(name_ends.size() - 1));
    since.push_back(part.since);
  }
  DirectWriter writer(6);
  writer.AddColumn(parts.size(), kinds);
  writer.AddColumn(parts.size(), tables);
  writer.AddColumn(parts.size(), payload_ends, payloads);
  if (conditional) {
    writer.AddColumn(parts.size(), list_ends);
    writer.AddColumn(list_ends.back(), name_ends, names);
    writer.AddColumn(parts.size(), since);
  }
  return writer.Finish();
}

// The type of what is added to a column of `type`: an addend may be negative, also for an unsigned column. Null: nothing can be added.
inline std::shared_ptr<arrow::DataType> AddendType(const std::shared_ptr<arrow::DataType>& type) {
  if (arrow::is_integer(type->id())) return arrow::int64();
  return type->id() == arrow::Type::FLOAT || type->id() == arrow::Type::DOUBLE || arrow::is_decimal(type->id()) ? type : nullptr;
}

// The schema of `part`'s payload: the table's, or the key columns followed by the values to compare, add or set.
inline Result<std::shared_ptr<Schema>> SchemaOf(const ChangePart& part, const PlainTable& table) {
  if (part.kind == kWrite) return table.schema;
  if (part.kind == kDeleteRange || part.kind == kRangesUnchanged || part.kind == kWatermark) return Status::Invalid("it has no rows");
  if (part.columns.empty()) return part.changes_columns() ? Result<std::shared_ptr<Schema>>(Status::Invalid("no column to change")) : table.codec->schema();
  arrow::FieldVector fields = table.codec->schema()->fields();
  for (auto name = part.columns.begin(); name != part.columns.end(); ++name) {
    const int column = table.schema->GetFieldIndex(*name);
    if (column < 0 || std::find(part.columns.begin(), name, *name) != name) return Status::Invalid("a part names ", *name);
    const auto& field = table.schema->field(column);
    const auto type = part.kind == kAdd ? AddendType(field->type()) : field->type();
    if (part.changes_columns() && (type == nullptr || !table.IsSettable(column))) return Status::Invalid("a change of ", *name);
    fields.push_back(field->nullable() && type == field->type() ? field : arrow::field(*name, type));
  }
  return arrow::schema(std::move(fields));
}

// Where the key's columns are among those of `SchemaOf`.
inline std::vector<int> KeyPlaces(const ChangePart& part, const PlainTable& table) {
  std::vector<int> places = table.key;
  if (part.kind != kWrite) std::iota(places.begin(), places.end(), 0);
  return places;
}

// The rows in `part`'s payload, if they are valid and in the table's key range.
inline Result<std::shared_ptr<RecordBatch>> RowsOf(const ChangePart& part, const PlainTable& table) {
  ARROW_ASSIGN_OR_RAISE(const auto schema, SchemaOf(part, table));
  ARROW_ASSIGN_OR_RAISE(auto rows, DecodePayload(part.payload, schema));
  if (!(part.kind == kWrite ? table.Holds(*rows) : table.HoldsKeys(*rows))) return Status::Invalid("rows or keys that are not right");
  if (part.kind == kAdd && (rows->num_rows() != 1 || HasNull(*rows))) return Status::Invalid("an addition to one row has a number for each column");
  return rows;
}

}  // namespace marble
