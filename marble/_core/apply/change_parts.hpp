// What a small change consists of: the parts of a write, a delete, or a transaction with its conditions and additions (marble/lsm/payload.py).
//
// Ownership: what is returned shares the payload's memory. Thread safety: pure.
// Invariant: what is returned is right for its table. Anything else is an error, and Python says what is wrong, if something is.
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
// EntryKind.ADD and STEP, which are only parts.
constexpr uint8_t kAdd = 71;
constexpr uint8_t kStep = 72;

constexpr uint32_t kLeases = 0;  // The number that no table has: see marble/model/leases.py.

constexpr size_t kPartsMax = 64;  // Of more it does not matter who looks at them.
constexpr size_t kColumnsMax = 1024;  // COLUMNS_MAX

struct ChangePart {
  uint8_t kind = 0;
  uint32_t table = 0;
  std::shared_ptr<Buffer> payload;
  std::vector<std::string> columns = {};  // what it compares, or adds to
  uint64_t since = 0;                     // of a kUnchanged
  std::vector<std::shared_ptr<Buffer>> others = {};  // of parts that differ in nothing else, and are looked at with this one
  int number = 0;                                    // which part of its entry it is

  bool is_condition() const { return kind >= kAbsent && kind <= kAtMost; }
  bool names_columns() const { return kind == kEquals || kind == kAtLeast || kind == kAtMost || kind == kAdd; }
};

// The columns of a payload with parts, which they borrow. To make arrays of them would cost more than to apply a small change.
struct PartColumns {
  std::span<const uint8_t> kinds;
  std::span<const uint32_t> tables;
  DirectTexts payloads;
  std::span<const int32_t> lists;  // This and what follows only with conditions: where each part's names end.
  DirectTexts names;
  std::span<const uint64_t> since;

  // False: it is wrong, or not in the usual form.
  bool Read(const std::shared_ptr<Buffer>& payload, bool conditional) {
    DirectReader reader(payload);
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
};

inline Status FindColumns(const PartColumns& all, size_t row, ChangePart* part) {
  for (int32_t at = all.lists[row]; at < all.lists[row + 1]; ++at) part->columns.emplace_back(all.names[static_cast<size_t>(at)]);
  if (part->columns.size() > kColumnsMax) return Status::Invalid("a part names ", part->columns.size(), " columns");
  return part->names_columns() == part->columns.empty() ? Status::Invalid("a part does not say which columns it means") : Status::OK();
}

// Whether an entry of `kind` may have `part`, behind parts of which the last is `before`; null: there are none.
inline bool MayHave(uint8_t kind, const ChangePart& part, const ChangePart* before) {
  if (part.kind == kWrite || part.kind == kDelete || part.kind == kDeleteRange) return true;
  const bool all = kind == kAdjustment || kind == kJoint;
  if (part.kind == kAdd) return all;
  const uint8_t last = all ? kAtMost : kind == kConditional ? kUnchanged : 0;
  return part.is_condition() && part.kind <= last && (before == nullptr || before->is_condition());
}

// Adds `part` to one of `parts` that asks the same of other rows, if it does not matter what is done first.
inline bool Join(ChangePart* part, std::vector<ChangePart>* parts) {
  if (!part->is_condition() && part->kind != kAdd) return false;
  for (auto other = parts->rbegin(); other != parts->rend() && other->is_condition() == part->is_condition(); ++other) {
    if (other->table != part->table) continue;
    if (other->kind == part->kind && other->columns == part->columns && other->since == part->since) {
      other->others.push_back(std::move(part->payload));
      return true;
    }
    if (!part->is_condition()) return false;
  }
  return false;
}

// The conditions, then the operations, of an entry of `kind` for `table`; of a step of a transaction over several groups without what it says of that.
// `joins`: see `Join`.
inline Result<std::vector<ChangePart>> PartsOf(uint8_t kind, uint32_t table, std::shared_ptr<Buffer> payload, bool joins = true) {
  std::vector<ChangePart> parts;
  if (kind == kWrite || kind == kDelete) {
    parts.push_back({kind, table, std::move(payload)});
    return parts;
  }
  if (kind != kTransaction && kind != kConditional && kind != kAdjustment && kind != kJoint) return Status::Invalid("an entry of kind ", int{kind});
  PartColumns all;
  if (!all.Read(payload, kind != kTransaction)) return Status::Invalid("parts that are not for here");
  if (all.kinds.size() > kPartsMax) return Status::Invalid(all.kinds.size(), " parts");
  parts.reserve(all.kinds.size());
  for (size_t row = 0; row < all.kinds.size(); ++row) {
    const std::string_view bytes = all.payloads[row];
    if (bytes.empty() || bytes.size() % kPayloadAlignment != 0) return Status::Invalid("a part of ", bytes.size(), " bytes");
    ChangePart part{all.kinds[row], all.tables[row], arrow::SliceBuffer(payload, bytes.data() - payload->data_as<char>(), std::ssize(bytes))};
    if (kind == kJoint && row == 0 && part.kind == kStep) continue;
    if (!MayHave(kind, part, parts.empty() ? nullptr : &parts.back())) return Status::Invalid("a part of kind ", int{part.kind});
    if (part.is_condition() || part.kind == kAdd) ARROW_RETURN_NOT_OK(FindColumns(all, row, &part));
    if (part.kind == kUnchanged) part.since = all.since[row];
    part.number = static_cast<int>(row);
    if (!joins || !Join(&part, &parts)) parts.push_back(std::move(part));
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

// What is added to a column of `type`: integers may be negative, whatever the column. Null: that is not for here.
inline std::shared_ptr<arrow::DataType> AddendType(const std::shared_ptr<arrow::DataType>& type) {
  if (arrow::is_integer(type->id())) return arrow::int64();
  return type->id() == arrow::Type::FLOAT || type->id() == arrow::Type::DOUBLE || type->id() == arrow::Type::DECIMAL128 ? type : nullptr;
}

inline bool HasNull(const RecordBatch& rows) {
  const auto& columns = rows.column_data();
  return std::any_of(columns.begin(), columns.end(), [](const auto& column) { return column->GetNullCount() != 0; });
}

// The columns of `part`'s payloads: the table's; or its key's, and behind them what their rows are compared with, or what is added to them.
inline Result<std::shared_ptr<Schema>> SchemaOf(const ChangePart& part, const PlainTable& table) {
  if (part.kind == kWrite) return table.schema;
  if (part.kind == kDeleteRange) return Status::Invalid("a range has no rows");
  arrow::FieldVector fields;
  for (const int column : table.key) fields.push_back(table.schema->field(column));
  for (const std::string& name : part.columns) {
    const int column = table.schema->GetFieldIndex(name);
    const bool twice = std::count(part.columns.begin(), part.columns.end(), name) > 1;
    if (column < 0 || twice || table.IsKey(column)) return Status::Invalid("a part names ", name);
    const auto& field = table.schema->field(column);
    const auto type = part.kind == kAdd ? AddendType(field->type()) : field->type();
    if (type == nullptr || (part.kind == kAdd && !table.TakesAdditions(column))) return Status::Invalid("an addition to ", name);
    fields.push_back(arrow::field(name, type));
  }
  return arrow::schema(std::move(fields));
}

// Where the key's columns are among those of `SchemaOf`.
inline std::vector<int> KeyPlaces(const ChangePart& part, const PlainTable& table) {
  std::vector<int> places = table.key;
  if (part.kind != kWrite) std::iota(places.begin(), places.end(), 0);
  return places;
}

inline std::string KeyAt(const KeyColumn& keys, int64_t row) { return {reinterpret_cast<const char*>(keys.data(row)), static_cast<size_t>(keys.size(row))}; }

// What `part` and its others have in their payloads.
inline Result<std::shared_ptr<RecordBatch>> RowsOf(const ChangePart& part, const PlainTable& table) {
  ARROW_ASSIGN_OR_RAISE(const auto schema, SchemaOf(part, table));
  arrow::RecordBatchVector batches;
  for (size_t i = 0; i <= part.others.size(); ++i) {
    ARROW_ASSIGN_OR_RAISE(auto rows, DecodePayload(i == 0 ? part.payload : part.others[i - 1], schema));
    if (!(part.kind == kWrite ? table.Holds(*rows) : table.HoldsKeys(*rows))) return Status::Invalid("rows or keys that are not right");
    if (part.kind == kAdd && (rows->num_rows() != 1 || HasNull(*rows))) return Status::Invalid("an addition to one row has a number for each column");
    batches.push_back(std::move(rows));
  }
  return JoinBatches(batches);
}

// Whether applying `part` cannot fail.
inline bool IsCertain(const ChangePart& part, const PlainTable& table) {
  if (table.schema == nullptr || (part.kind != kWrite && part.kind != kDelete)) return false;
  const auto rows = RowsOf(part, table);
  return rows.ok() && (part.kind == kDelete || table.IsCertain(**rows));
}

}  // namespace marble
