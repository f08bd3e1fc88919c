// A table while entries are applied to it: a write buffer in front of its memtable, and a savepoint for the current entry.
//
// A memtable takes many rows at once for little more than the cost of one. So small writes and deletes are buffered until the run of entries ends.
// Thread safety: owned by the applying thread, except for `SetLayers` and `memory_bytes`. Readers see snapshots, which are taken between runs.
// Invariants:
//  1. A key's newest version is in the buffer, else in the memtable, else in `layers`.
//  2. `Rollback` undoes everything since `Begin`, also what was flushed: memtable states are immutable, so it restores one pointer.
#pragma once

#include <atomic>
#include <memory>
#include <mutex>
#include <optional>
#include <string_view>
#include <unordered_map>
#include <utility>
#include <vector>

#include "apply/entry_context.hpp"
#include "apply/found_rows.hpp"
#include "apply/lower_layers.hpp"
#include "apply/outcome_notes.hpp"
#include "apply/row_locks.hpp"
#include "apply/secondary_index.hpp"
#include "lsm/column_mapping.hpp"
#include "rows/plain_table.hpp"

namespace marble {

// A schema version before the current one. Entries that were proposed before the table was altered still use it.
struct PreviousSchema {
  PlainTable table;
  ColumnMapping mapping;
};

class WritableTable {
 public:
  PlainTable table;
  uint32_t origin = 0;                                    // the id that it was created with
  std::unordered_map<uint32_t, PreviousSchema> previous;  // by table id
  std::shared_ptr<arrow::Schema> nullable_schema;         // for rows that may be missing
  std::shared_ptr<arrow::RecordBatch> defaults;           // one row: what an update gives the other columns of a new row
  std::optional<KeyRange> readable;                       // the keys that this partition serves; empty: all
  std::vector<std::pair<int, int64_t>> integer_limits;    // columns that are about to become floats, and the largest magnitude that fits
  bool keeps_before = false;
  int64_t before_bytes_max = 0, range_bytes_max = 0;  // of the before-images of one operation, and of one range delete
  int64_t watermark_us = INT64_MIN;
  RowLocks locks;
  std::shared_ptr<MemtableCore> memtable;
  std::vector<SecondaryIndex> indexes;
  int64_t index_room = 0;  // After so many more rows, most index entries may be obsolete.

  std::shared_ptr<const LowerLayers> layers;  // during a run
  std::vector<std::string> dropped;           // the names of the files that the current entry deletes whole

  // Flushes and compactions do not change what a table contains, so a run goes on with the layers that it began with.
  void SetLayers(std::shared_ptr<const LowerLayers> latest) noexcept {
    const std::lock_guard lock(layers_mutex_);
    latest_layers_.swap(latest);
  }

  // About how much the memtable holds. It is also counted in `total`.
  int64_t memory_bytes() const noexcept { return memory_bytes_; }
  void SetMemoryBytes(int64_t bytes) noexcept {
    const int64_t before = memory_bytes_.exchange(bytes);
    if (total_bytes_ != nullptr) *total_bytes_ += bytes - before;
  }
  void CountIn(std::shared_ptr<std::atomic<int64_t>> total) noexcept {
    if (total_bytes_ != nullptr) *total_bytes_ -= memory_bytes_;
    total_bytes_ = std::move(total);
    if (total_bytes_ != nullptr) *total_bytes_ += memory_bytes_;
  }

  // The highest value of the TTL column that has expired for the current entry.
  int64_t ExpiredUntil(const EntryContext& context) const {
    return table.expiry.Until(table.expiry.by_watermark ? Expiry::Wide{watermark_us} : Expiry::Wide{context.time_us});
  }

  // Begins a run. Returns false if it has begun already.
  bool Open() noexcept {
    if (layers != nullptr) return false;
    const std::lock_guard lock(layers_mutex_);
    layers = latest_layers_;
    run_ = {.bytes = memory_bytes_};
    return true;
  }
  bool changed() const noexcept { return run_.last_index != 0; }
  // Ends the run: moves its rows into the memtable and the secondary indexes.
  arrow::Status Close(OutcomeNotes* notes) noexcept {
    return Guarded([&]() -> arrow::Status {
      layers.reset();
      ARROW_RETURN_NOT_OK(WriteBuffer());
      std::vector<IndexedRows> pieces;
      ARROW_RETURN_NOT_OK(JoinInPieces(written_, origin, &pieces));
      for (const IndexedRows& piece : pieces) {
        index_room -= piece.rows->num_rows();
        for (const SecondaryIndex& index : indexes) {
          ARROW_ASSIGN_OR_RAISE(const int64_t added, index.Add(*piece.rows, run_.last_index));
          run_.bytes += added * SecondaryIndex::kEntryBytes;
        }
      }
      SetMemoryBytes(run_.bytes);
      notes->AddRows(origin, sums_, before_);
      for (auto* kept : {&written_, &sums_, &before_}) kept->clear();
      return arrow::Status::OK();
    });
  }

  // Sets the savepoint. Returns false if it is set already.
  bool Begin() noexcept {
    if (saved_) return false;
    saved_ = {run_, watermark_us, buffer_.size(), written_.size(), sums_.size(), before_.size()};
    return true;
  }
  void Commit() noexcept {
    dropped.clear();
    saved_.reset();
  }
  void Rollback() noexcept {
    Truncate(saved_->buffered);
    if (saved_->state != nullptr) memtable->Restore(std::move(saved_->state));
    if (saved_->layers != nullptr) layers = std::move(saved_->layers);
    written_.resize(saved_->written);
    sums_.resize(saved_->sums);
    before_.resize(saved_->before);
    run_ = saved_->run;
    watermark_us = saved_->watermark_us;
    Commit();
  }

  // `keys`: the encoded keys of `rows`, or null.
  arrow::Status Put(std::shared_ptr<arrow::RecordBatch> rows, std::shared_ptr<const KeyColumn> keys, uint64_t index) {
    if (!indexes.empty()) written_.push_back({rows, index});
    return Add({std::move(rows), index}, std::move(keys), /*deletes=*/false);
  }
  arrow::Status Delete(std::shared_ptr<arrow::RecordBatch> key_rows, std::shared_ptr<const KeyColumn> keys, uint64_t index) {
    return Add({std::move(key_rows), index}, std::move(keys), /*deletes=*/true);
  }
  void AdvanceWatermark(int64_t time_us, uint64_t index) {
    watermark_us = std::max(watermark_us, time_us);
    run_.last_index = index;
  }
  // Returns how many rows the current entry has appended before these.
  int64_t CountAppended(int64_t rows) { return std::exchange(saved_->appended, saved_->appended + rows); }

  // `rows` is null if there were too many. marble/lsm/replaced_store.py says which rows each operation has.
  void KeepBefore(std::shared_ptr<arrow::RecordBatch> rows, EntryContext* context, uint32_t kind = 0) { Keep(&before_, std::move(rows), context, kind); }
  // What the log does not show, and marble/lsm/outcomes.py keeps in memory.
  void KeepSum(std::shared_ptr<arrow::RecordBatch> rows, EntryContext* context, uint32_t kind = 0) { Keep(&sums_, std::move(rows), context, kind); }

  // Only directly after `Flush`.
  void ClearMemtable(uint64_t index) {
    memtable->Restore(memtable->Empty());
    run_ = {.last_index = index, .bytes = 0};
  }
  // `files` are some of those of `layers`, in their order.
  void DropFiles(const std::vector<const StoredFile*>& files, uint64_t index) {
    auto rest = std::make_shared<LowerLayers>();
    rest->frozen = layers->frozen;
    auto next = files.begin();
    for (const StoredFile& file : layers->files) {
      if (next != files.end() && *next == &file) {
        dropped.push_back((*next++)->name);
      } else {
        rest->files.push_back(file);
      }
    }
    rest->Seal();
    if (saved_->layers == nullptr) saved_->layers = layers;
    layers = std::move(rest);
    run_.last_index = index;
  }

  // Moves the buffer into the memtable.
  arrow::Status Flush() noexcept {
    return Guarded([&]() -> arrow::Status {
      if (saved_ && saved_->state == nullptr) {
        // Earlier entries go first, so that a rollback does not lose them.
        const auto first = buffer_.begin() + static_cast<std::ptrdiff_t>(saved_->buffered);
        Buffer current(std::make_move_iterator(first), std::make_move_iterator(buffer_.end()));
        Truncate(std::exchange(saved_->buffered, 0));
        ARROW_RETURN_NOT_OK(WriteBuffer());
        saved_->state = memtable->Take();
        buffer_ = std::move(current);
      }
      return WriteBuffer();
    });
  }

  // Must precede `FindBuffered`.
  arrow::Status PrepareLookups() {
    int64_t rows = 0;
    for (size_t i = hashed_; i < buffer_.size(); ++i) rows += buffer_[i]->rows->num_rows();
    return rows > kHashedRowsMax ? Flush() : HashKeys();
  }
  // Empty: the buffer has no version of `key`.
  std::optional<FoundRow> FindBuffered(std::string_view key) const {
    const auto found = newest_.find(key);
    if (found == newest_.end()) return std::nullopt;
    return found->second.batch->deletes ? FoundRow{} : FoundRow{&found->second.batch->source, found->second.row};
  }
  bool has_buffered() const { return !buffer_.empty(); }

  arrow::ArrayDataVector KeyColumns(const arrow::RecordBatch& rows) const {
    arrow::ArrayDataVector columns;
    columns.reserve(table.key.size());
    for (const int column : table.key) columns.push_back(rows.column_data(column));
    return columns;
  }

 private:
  static constexpr int64_t kCopiedBytesMax = 128 << 10;  // Joining a larger batch with others costs more than it saves.
  static constexpr int64_t kHashedRowsMax = 256;         // Hashing more keys costs more than a flush.

  struct Batch : EntryRows {
    std::shared_ptr<const KeyColumn> keys;
    bool deletes = false;
    Source source = {};  // set when its keys are hashed
  };
  using Buffer = std::vector<std::unique_ptr<Batch>>;
  struct Version {
    const Batch* batch;
    uint32_t row;
  };
  struct RunState {
    uint64_t last_index = 0;  // of the last entry that changed the table; 0: none did
    int64_t bytes = 0;        // becomes `memory_bytes`
  };
  struct Savepoint {
    RunState run;
    int64_t watermark_us;
    size_t buffered, written, sums, before;
    int64_t appended = 0;                                 // by the entry so far
    std::shared_ptr<const State> state = nullptr;         // set by the first flush
    std::shared_ptr<const LowerLayers> layers = nullptr;  // set when files are first dropped
  };

  static void Keep(std::vector<EntryRows>* kept, std::shared_ptr<arrow::RecordBatch> rows, EntryContext* context, uint32_t kind) {
    if (rows != nullptr) context->kept_bytes += AboutBytes(*rows);
    kept->push_back({std::move(rows), context->index, kind});
  }

  arrow::Status Add(EntryRows rows, std::shared_ptr<const KeyColumn> keys, bool deletes) {
    const int64_t bytes = BytesOfBuffers(*rows.rows);
    // A buffer with both writes and deletes has to be hashed.
    const bool alone = bytes > kCopiedBytesMax || ((deletes || has_deletes_) && rows.rows->num_rows() > kHashedRowsMax);
    if (!buffer_.empty() && (alone || buffered_bytes_ > kJoinBytesMax)) ARROW_RETURN_NOT_OK(Flush());
    run_ = {rows.index, run_.bytes + bytes};
    buffered_bytes_ += alone ? kJoinBytesMax + 1 : bytes;  // It is flushed as late as possible, since it may be rolled back.
    has_deletes_ |= deletes;
    buffer_.push_back(std::make_unique<Batch>(Batch{std::move(rows), std::move(keys), deletes}));
    return arrow::Status::OK();
  }

  void Truncate(size_t batches) noexcept {
    if (hashed_ > batches) {
      // `clear` takes time for each bucket, however few are in use.
      newest_.bucket_count() > 4 * kHashedRowsMax ? decltype(newest_)().swap(newest_) : newest_.clear();
      hashed_ = 0;
    }
    buffer_.resize(batches);
    if (batches > 0) return;
    buffered_bytes_ = 0;
    has_deletes_ = false;
  }

  arrow::Status HashKeys() {
    for (; hashed_ < buffer_.size(); ++hashed_) {
      Batch& batch = *buffer_[hashed_];
      const int64_t rows = batch.rows->num_rows();
      if (batch.keys == nullptr) {
        ARROW_ASSIGN_OR_RAISE(batch.keys, table.codec->EncodeColumns(batch.deletes ? batch.rows->column_data() : KeyColumns(*batch.rows), rows));
      }
      batch.source = SourceOf(*batch.rows, batch.index);
      for (uint32_t row = 0; row < rows; ++row) newest_.insert_or_assign(KeyBytes(*batch.keys, row), Version{&batch, row});
    }
    return arrow::Status::OK();
  }

  // One upsert, and then one delete of the keys whose newest version is a tombstone.
  arrow::Status WriteBuffer() {
    if (buffer_.empty()) return arrow::Status::OK();
    const uint64_t last = buffer_.back()->index;
    std::vector<EntryRows> writes, deletes;
    for (const auto& batch : buffer_) (batch->deletes ? deletes : writes).push_back(*batch);
    const auto join = [last](const std::vector<EntryRows>& parts) {
      return parts.size() == 1 && parts[0].index == last ? IndexedRows{parts[0].rows, nullptr} : JoinEntryRows(parts);
    };
    if (!writes.empty()) {
      ARROW_ASSIGN_OR_RAISE(const IndexedRows rows, join(writes));
      ARROW_RETURN_NOT_OK(memtable->Upsert(*rows.rows, last, rows.indexes));
    }
    if (!deletes.empty()) {
      ARROW_ASSIGN_OR_RAISE(const IndexedRows keys, writes.empty() ? join(deletes) : NewestTombstones());
      int64_t deleted = 0;
      if (keys.rows != nullptr) ARROW_RETURN_NOT_OK(memtable->Delete(*keys.rows, last, &deleted, keys.indexes));
    }
    Truncate(0);
    return arrow::Status::OK();
  }

  arrow::Result<IndexedRows> NewestTombstones() {
    ARROW_RETURN_NOT_OK(HashKeys());
    std::vector<FoundRow> keys;
    std::vector<uint64_t> indexes;
    for (const auto& [key, version] : newest_) {
      if (!version.batch->deletes) continue;
      keys.push_back({&version.batch->source, version.row});
      indexes.push_back(version.batch->index);
    }
    if (keys.empty()) return IndexedRows{};
    ARROW_ASSIGN_OR_RAISE(auto rows, GatherRows(table.codec->schema(), keys));
    return IndexedRows{std::move(rows), arrow::Buffer::FromVector(std::move(indexes))};
  }

  Buffer buffer_;
  int64_t buffered_bytes_ = 0;  // This and the next may be too high after a rollback, which only causes an early flush.
  bool has_deletes_ = false;
  // The newest version of each key in the first `hashed_` batches. Blind writes are hashed only when something is read.
  std::unordered_map<std::string_view, Version> newest_;
  size_t hashed_ = 0;
  std::optional<Savepoint> saved_;
  RunState run_;
  std::vector<EntryRows> written_, sums_, before_;  // in this run; `written_` only for secondary indexes
  std::mutex layers_mutex_;
  std::shared_ptr<const LowerLayers> latest_layers_;
  std::atomic<int64_t> memory_bytes_ = 0;
  std::shared_ptr<std::atomic<int64_t>> total_bytes_;
};

}  // namespace marble
