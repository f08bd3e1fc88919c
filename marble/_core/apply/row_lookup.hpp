// Finds the current rows of some keys: in the write buffer, the memtables and the sstables. Expired rows count as missing.
//
// Ownership: the found rows stay valid until the table is written to. Thread safety: owned by the applying thread.
#pragma once

#include <memory>
#include <numeric>
#include <span>
#include <utility>
#include <vector>

#include "apply/part_rows.hpp"

namespace marble {

class RowLookup {
 public:
  std::vector<FoundRow> rows;     // for each of `wanted`
  std::vector<FoundRow> expired;  // the same for rows that have expired and are still stored; empty if there are none

  // `wanted`: the rows of `part` whose keys to look up.
  RowLookup(WritableTable* table, const PartRows& part, std::span<const uint32_t> wanted, EntryContext* context)
      : rows(wanted.size()), target_(*table), table_(table->table), part_(part), wanted_(wanted), context_(context) {}

  // A merge, an addition or a condition sees what its own transaction wrote, even if that has expired already. Stored logs depend on this.
  void IncludeOwnWrites() { includes_own_ = true; }

  // The first step. It leaves the keys that are not in memory to `ReadFiles`.
  Status FindInMemory() {
    ARROW_RETURN_NOT_OK(target_.PrepareLookups());
    if (table_.expiry.exists()) expired_until_ = target_.ExpiredUntil(*context_);
    for (uint32_t i = 0; i < rows.size(); ++i) {
      const auto buffered = target_.has_buffered() ? target_.FindBuffered(KeyBytes(*part_.keys, wanted_[i])) : std::nullopt;
      buffered ? Set(i, *buffered) : missing_.push_back(i);
    }
    state_ = target_.memtable->Take();
    FindIn(*state_);
    for (const auto& frozen : target_.layers->frozen) FindIn(*frozen);
    if (target_.layers->files.empty()) missing_.clear();
    return Status::OK();
  }

  bool done() const { return read_ == missing_.size(); }
  // The `rows` before this one are final.
  size_t resolved() const { return done() ? rows.size() : missing_[read_]; }
  int64_t copied_bytes() const { return copied_bytes_; }

  // Copies `columns` of the next few thousand keys from the files. `dated`: also the log index that wrote each row.
  Status ReadFiles(std::vector<int> columns, bool dated = false) {
    context_->ReleaseGil();
    ARROW_ASSIGN_OR_RAISE(const auto reader, target_.layers->reader);
    if (missing_.size() == 1 && !dated) return ReadPoint(*reader);
    if (table_.expiry.exists() && std::ranges::count(columns, table_.expiry.column) == 0) columns.push_back(table_.expiry.column);
    std::shared_ptr<RecordBatch> keys, values;
    std::shared_ptr<arrow::Array> found;
    for (;;) {
      ARROW_ASSIGN_OR_RAISE(keys, MissingKeys(std::min(step_, missing_.size() - read_)));
      const Status status = reader->GetMany(*keys, columns, &values, &found);
      if (status.ok()) break;
      if (!status.IsCapacityError() || keys->num_rows() == 1) return status;
      step_ = static_cast<size_t>(keys->num_rows() + 7) / 8;  // More than 2 GiB in a column.
    }
    copied_bytes_ += AboutBytes(*values);
    const auto& exists = static_cast<const arrow::BooleanArray&>(*found);
    if (exists.true_count() == 0) {
      read_ += static_cast<size_t>(exists.length());
      return Status::OK();
    }
    Source& source = *copies_.emplace_back(std::make_unique<Source>());
    source.rows = keys->num_rows();
    source.columns.resize(static_cast<size_t>(table_.schema->num_fields()));
    source.views.resize(source.columns.size());
    for (size_t i = 0; i < columns.size(); ++i) {
      const auto column = static_cast<size_t>(columns[i]);
      source.columns[column] = values->column_data()[i];
      source.views[column] = ViewColumn(*source.columns[column]);
    }
    if (dated) {
      std::shared_ptr<uint64_t[]> indexes(new uint64_t[static_cast<size_t>(source.rows)]);
      ARROW_RETURN_NOT_OK(reader->FindIndexes(*keys, indexes.get()));
      source.indexes = std::move(indexes);
    }
    for (uint32_t row = 0; row < source.rows; ++row, ++read_) {
      if (exists.Value(row)) Set(missing_[read_], {&source, row});
    }
    return Status::OK();
  }
  Status ReadWholeRows() {
    std::vector<int> columns(static_cast<size_t>(table_.schema->num_fields()));
    std::iota(columns.begin(), columns.end(), 0);
    return ReadFiles(std::move(columns));
  }
  // Frees what was read from files. Of those rows only `exists` may be asked afterwards.
  void DropCopies() { copies_.clear(); }

  // Copies the keys of the part's rows `key_rows`.
  Result<std::shared_ptr<RecordBatch>> GatherKeys(std::span<const uint32_t> key_rows) const {
    const Source source = SourceOf(*RecordBatch::Make(table_.codec->schema(), part_.keys->rows, part_.key_columns));
    std::vector<FoundRow> keys;
    for (const uint32_t row : key_rows) keys.push_back({&source, row});
    return GatherRows(table_.codec->schema(), keys);
  }

  // Copies `found`, whose keys are those of the part's rows `key_rows`. Missing rows become nulls.
  Result<std::shared_ptr<RecordBatch>> Gather(std::span<const FoundRow> found, std::span<const uint32_t> key_rows) const {
    ARROW_ASSIGN_OR_RAISE(auto batch, GatherRows(target_.nullable_schema, found));
    // 0.0 and -0.0 are one key. Files do not store which was written, so every replica reports the one that was asked for.
    for (size_t key = 0; key < table_.key.size(); ++key) {
      const arrow::ArrayData& asked = *part_.key_columns[key];
      if (!arrow::is_floating(asked.type->id())) continue;
      const auto width = static_cast<size_t>(asked.type->byte_width());
      const uint8_t* from = ViewColumn(asked).values;
      uint8_t* to = batch->column_data(table_.key[key])->buffers[1]->mutable_data();
      for (size_t i = 0; i < key_rows.size(); ++i) std::memcpy(to + i * width, from + key_rows[i] * width, width);
    }
    return batch;
  }

 private:
  void Set(size_t i, FoundRow found) {
    const bool has_expired = found.exists() && HasExpired(found);
    if (has_expired) expired.resize(rows.size());
    (has_expired ? expired : rows)[i] = found;
  }
  bool HasExpired(FoundRow found) const {
    if (!table_.expiry.exists() || (includes_own_ && found.source->IndexOf(found.row) == context_->index)) return false;
    const auto column = static_cast<size_t>(table_.expiry.column);
    if (!found.IsValid(column)) return false;
    const bool narrow = table_.schema->fields()[column]->type()->id() == arrow::Type::DATE32;
    return (narrow ? NumberAt<int32_t>(found.view(column), found.row) : NumberAt<int64_t>(found.view(column), found.row)) <= expired_until_;
  }

  // The reader's point look-up, which copies nothing. It gives no key columns, and may give only views of flat columns.
  Status ReadPoint(const LsmReader& reader) {
    const uint32_t position = missing_[read_++];
    ARROW_RETURN_NOT_OK(reader.FindInFiles(std::string(KeyBytes(*part_.keys, wanted_[position])), &point_));
    if (point_.source == nullptr) return Status::OK();
    Source& source = *copies_.emplace_back(std::make_unique<Source>());
    source.rows = 1;
    source.views = point_.source->views;
    source.columns.resize(source.views.size());
    for (size_t column = 0; column < source.views.size(); ++column) {
      const arrow::DataType& type = *table_.schema->fields()[column]->type();
      const auto key = static_cast<size_t>(std::ranges::find(table_.key, static_cast<int>(column)) - table_.key.begin());
      ColumnView& view = source.views[column];
      if (key < table_.key.size()) {
        view = ViewColumn(*(source.columns[column] = part_.key_columns[key]->Slice(wanted_[position], 1)));
      } else if (HasOrderedValues(type)) {
        view = {view.validity, view.values + point_.row * Stride(type), view.data, view.offset + point_.row};
      } else {
        view = ViewColumn(*(source.columns[column] = point_.source->columns[column]->Slice(point_.row, 1)));
      }
    }
    Set(position, {&source, 0});
    return Status::OK();
  }

  void FindIn(const State& state) {
    if (missing_.empty() || state.runs.empty()) return;
    const KeyColumn& keys = *part_.keys;
    const auto take = [&](uint32_t i, Hit hit) {
      if (hit.live()) Set(i, {state.SourceOf(hit), RowOf(hit.ref)});
      return hit.run >= 0;
    };
    if (missing_.size() == 1) {
      const uint32_t row = wanted_[missing_[0]];
      if (take(missing_[0], state.FindOne(keys.data(row), keys.size(row)))) missing_.clear();
      return;
    }
    std::vector<KeyView> views;
    views.reserve(missing_.size());
    for (const uint32_t i : missing_) views.push_back(state.ViewKey(keys, wanted_[i]));
    const std::vector<Hit> hits = state.Find(views, 0);
    size_t left = 0;
    for (size_t at = 0; at < hits.size(); ++at) {
      if (!take(missing_[at], hits[at])) missing_[left++] = missing_[at];
    }
    missing_.resize(left);
  }

  Result<std::shared_ptr<RecordBatch>> MissingKeys(size_t count) const {
    auto all = RecordBatch::Make(table_.codec->schema(), part_.keys->rows, part_.key_columns);
    if (std::cmp_equal(count, all->num_rows())) return all;
    const uint32_t first = wanted_[missing_[read_]], last = wanted_[missing_[read_ + count - 1]];
    const Source source = SourceOf(*all->Slice(first, last - first + 1));
    std::vector<FoundRow> keys(count);
    for (size_t i = 0; i < count; ++i) keys[i] = {&source, wanted_[missing_[read_ + i]] - first};
    return GatherRows(all->schema(), keys);
  }

  WritableTable& target_;
  const PlainTable& table_;
  const PartRows& part_;
  const std::span<const uint32_t> wanted_;  // ascending
  EntryContext* const context_;
  int64_t expired_until_ = 0;
  bool includes_own_ = false;
  std::shared_ptr<const State> state_;
  std::vector<uint32_t> missing_;  // positions in `rows`, ascending
  size_t read_ = 0;                // how many of them were looked up in the files
  size_t step_ = kGetKeys;
  std::vector<std::unique_ptr<Source>> copies_;
  int64_t copied_bytes_ = 0;
  PointHit point_;  // keeps the block of `ReadPoint` alive
};

}  // namespace marble
