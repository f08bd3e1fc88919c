// Deletes a key range. Sstables and a memtable that lie inside it are dropped whole; every other row gets a tombstone.
//
// Thread safety: owned by the applying thread.
// Invariant: what is dropped may hold tombstones. So the keys that need new tombstones are read without it.
#pragma once

#include <memory>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "apply/entry_context.hpp"
#include "apply/writable_table.hpp"

namespace marble {

class RangeDelete {
 public:
  RangeDelete(KeyRange range, WritableTable* table, EntryContext* context)
      : range_(std::move(range)), target_(*table), table_(table->table), context_(context) {}

  // Returns the number of deleted rows, without those that had expired.
  arrow::Result<int64_t> Run(bool keeps_before) {
    ARROW_RETURN_NOT_OK(target_.Flush());
    const auto layers = target_.layers;
    states_ = {target_.memtable->Take()};
    states_.insert(states_.end(), layers->frozen.begin(), layers->frozen.end());
    Files overlapping, inside, kept;
    for (const StoredFile& file : layers->files) {
      if (file.last_key < range_.lower || (range_.upper && file.first_key >= *range_.upper)) continue;
      overlapping.push_back(&file);
      (IsInside(file) ? inside : kept).push_back(&file);
    }
    if (keeps_before) ARROW_RETURN_NOT_OK(KeepBefore(overlapping));
    const bool clears = IsInside(*states_[0]), drops = clears || !inside.empty();
    ARROW_ASSIGN_OR_RAISE(const int64_t rows, Count(overlapping, /*collects=*/!drops));
    if (clears) {
      target_.ClearMemtable(context_->index);
      states_[0] = target_.memtable->Take();
    }
    if (!inside.empty()) target_.DropFiles(inside, context_->index);
    if (drops) ARROW_RETURN_NOT_OK(Scan(kept, table_.key, [this](auto keys) { return Collect(std::move(keys)); }));
    ARROW_RETURN_NOT_OK(WriteTombstones());
    return rows;
  }

 private:
  using Files = std::vector<const StoredFile*>;
  static constexpr uint64_t kScanRows = 4096;  // The first batch is read with the GIL held.
  static constexpr uint64_t kScanBytes = 1 << 20;
  static constexpr size_t kJoinedBatches = 16;

  bool IsInside(const StoredFile& file) const { return range_.Has(file.first_key) && range_.Has(file.last_key); }
  bool IsInside(const State& state) const {
    const auto has = [&](const marble::Run& run, size_t i) {
      const KeyView key = run.Key(i, state.shape);
      const uint64_t bytes = __builtin_bswap64(key.word);
      if (state.shape.whole) return range_.Has({reinterpret_cast<const char*>(&bytes), static_cast<size_t>(table_.codec->width())});
      return range_.Has({reinterpret_cast<const char*>(key.data), key.size});
    };
    return !state.runs.empty() && std::ranges::all_of(state.runs, [&](const auto& run) { return has(*run, 0) && has(*run, run->size - 1); });
  }

  // Calls `use` with each batch of the rows in the range, until it fails.
  template <typename Use>
  arrow::Status Scan(const Files& files, std::vector<int> columns, Use use) const {
    if (range_.upper && *range_.upper <= range_.lower) return arrow::Status::OK();
    if (!files.empty()) context_->ReleaseGil();
    ScanOptions options;
    options.columns = std::move(columns);
    options.batch_rows_max = kScanRows;
    options.batch_bytes_max = kScanBytes;
    options.lower = range_.lower;
    options.has_upper = range_.upper.has_value();
    options.upper = range_.upper.value_or("");
    ARROW_ASSIGN_OR_RAISE(const auto reader, OpenReader(states_, files));
    std::shared_ptr<MergeCursor> cursor;
    ARROW_RETURN_NOT_OK(reader->Scan(std::move(options), &cursor));
    for (;;) {
      ScanBatch batch;
      ARROW_RETURN_NOT_OK(cursor->Next(&batch));
      if (batch.rows == nullptr) return arrow::Status::OK();
      context_->CountWork(AboutBytes(*batch.rows) + 8 * batch.rows->num_rows());
      ARROW_RETURN_NOT_OK(use(std::move(batch.rows)));
    }
  }

  std::vector<int> AllColumns() const {
    std::vector<int> columns(static_cast<size_t>(table_.schema->num_fields()));
    std::iota(columns.begin(), columns.end(), 0);
    return columns;
  }

  // All rows in the range, and a row of nulls that ends them.
  arrow::Status KeepBefore(const Files& files) {
    arrow::RecordBatchVector batches;
    int64_t bytes = 0;
    const arrow::Status status = Scan(files, AllColumns(), [&](auto rows) {
      bytes += AboutBytes(*batches.emplace_back(std::move(rows)));
      return bytes > target_.range_bytes_max ? arrow::Status::CapacityError("too many before-images") : arrow::Status::OK();
    });
    std::shared_ptr<arrow::RecordBatch> rows;
    if (!status.IsCapacityError()) {
      ARROW_RETURN_NOT_OK(status);
      const FoundRow none[1];
      ARROW_ASSIGN_OR_RAISE(batches.emplace_back(), GatherRows(target_.nullable_schema, none));
      ARROW_ASSIGN_OR_RAISE(rows, JoinBatches(batches));
      rows = arrow::RecordBatch::Make(target_.nullable_schema, rows->num_rows(), rows->column_data());
    }
    target_.KeepBefore(std::move(rows), context_);
    return arrow::Status::OK();
  }

  // Counts the rows in the range that have not expired. `collects`: all of them, expired or not, get tombstones.
  arrow::Result<int64_t> Count(const Files& files, bool collects) {
    const Expiry& expiry = table_.expiry;
    const int64_t until = expiry.exists() ? target_.ExpiredUntil(*context_) : 0;
    int64_t rows = 0;
    Files unknown;
    for (const StoredFile* file : files) {
      const bool uniform = !expiry.exists() || (file->ttl_min && file->ttl_max && (until < *file->ttl_min || *file->ttl_max <= until));
      ARROW_ASSIGN_OR_RAISE(const bool must_read, uniform && file->isolated && IsInside(*file) ? MemoryOverlaps(*file) : true);
      if (must_read) {
        unknown.push_back(file);
      } else if (!expiry.exists() || until < *file->ttl_min) {
        rows += file->rows;
      }
    }
    std::vector<int> columns = table_.key;
    const auto times = static_cast<size_t>(std::ranges::find(columns, expiry.column) - columns.begin());
    if (expiry.exists() && times == columns.size()) columns.push_back(expiry.column);
    ARROW_RETURN_NOT_OK(Scan(unknown, std::move(columns), [&](auto batch) {
      rows += batch->num_rows();
      for (int64_t row = 0; expiry.exists() && row < batch->num_rows(); ++row) rows -= Expiry::IsUpTo(*batch->column_data()[times], row, until);
      return collects ? Collect(std::move(batch)) : arrow::Status::OK();
    }));
    return rows;
  }

  // Whether a memtable has a row or a tombstone between the first and the last key of `file`.
  arrow::Result<bool> MemoryOverlaps(const StoredFile& file) const {
    ScanOptions options;
    options.columns = AllColumns();
    options.batch_rows_max = 1;
    options.lower = file.first_key;
    options.has_upper = true;
    options.upper = file.last_key + '\0';
    options.versions = true;
    std::shared_ptr<MergeCursor> cursor;
    ScanBatch batch;
    ARROW_RETURN_NOT_OK(MergeCursor::Make(states_[0]->layout, states_, {}, std::move(options), &cursor));
    ARROW_RETURN_NOT_OK(cursor->Next(&batch));
    return batch.rows != nullptr;
  }

  // `rows` begin with the key columns. A running scan does not see the tombstones, since it reads `states_`.
  arrow::Status Collect(std::shared_ptr<arrow::RecordBatch> rows) {
    const auto first = rows->column_data().begin();
    keys_.push_back(arrow::RecordBatch::Make(table_.codec->schema(), rows->num_rows(), arrow::ArrayDataVector(first, first + std::ssize(table_.key))));
    return keys_.size() < kJoinedBatches ? arrow::Status::OK() : WriteTombstones();
  }
  arrow::Status WriteTombstones() {
    if (keys_.empty()) return arrow::Status::OK();
    // A copy, since a slice would be counted with all the memory that it shares.
    ARROW_ASSIGN_OR_RAISE(auto keys, CopyBatches(std::exchange(keys_, {})));
    return target_.Delete(std::move(keys), nullptr, context_->index);
  }

  const KeyRange range_;
  WritableTable& target_;
  const PlainTable& table_;
  EntryContext* const context_;
  LsmReader::States states_;
  arrow::RecordBatchVector keys_;  // that still need tombstones
};

}  // namespace marble
