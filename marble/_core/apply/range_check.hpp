// Validates the key ranges that a transaction has scanned: none of their rows may have been written since.
//
// Deletions are not seen here, because replicas drop tombstones at different times. The transaction names the keys that it found in
// conditions of their own.
// Thread safety: owned by the applying thread.
#pragma once

#include <algorithm>
#include <memory>
#include <utility>
#include <vector>

#include "apply/part_rows.hpp"

namespace marble {

class RangeCheck {
 public:
  RangeCheck(const ChangePart& part, WritableTable* table, EntryContext* context)
      : part_(part), target_(*table), context_(context), since_(context->WrittenSince(table->origin, part.since)) {}

  Status Run() {
    ARROW_ASSIGN_OR_RAISE(const ReadRanges read, OrMalformed(DecodeReadRanges(part_), context_));
    for (const KeyRange& range : read.ranges) {
      if (!context_->owns_locks && target_.locks.Conflicts(range)) return context_->Refuse({"locked"});
    }
    if (part_.since == kOnlyLocks) return Status::OK();
    if (target_.readable && !std::ranges::all_of(read.ranges, [&](const KeyRange& each) { return target_.readable->Covers(each); })) {
      return context_->Refuse({"moved"});
    }
    if (part_.since < context_->dated_from) return context_->Refuse({.code = "undated", .number = context_->dated_from});
    ARROW_ASSIGN_OR_RAISE(const auto reader, NewerSources());
    for (size_t i = 0; reader != nullptr && i < read.ranges.size(); ++i) ARROW_RETURN_NOT_OK(Check(*reader, read.ranges[i], read.known));
    return Status::OK();
  }

 private:
  static constexpr uint64_t kScanRows = 4096;

  // The memtables and files that can hold a later version. Null if there are none.
  Result<std::shared_ptr<const LsmReader>> NewerSources() {
    ARROW_RETURN_NOT_OK(target_.Flush());
    LsmReader::States states = {target_.memtable->Take()};
    states.insert(states.end(), target_.layers->frozen.begin(), target_.layers->frozen.end());
    std::erase_if(states, [this](const auto& state) { return state->runs.empty() || state->index <= since_; });
    std::vector<const StoredFile*> files;
    for (const StoredFile& file : target_.layers->files) {
      if (file.last_index > since_) files.push_back(&file);
    }
    if (states.empty() && files.empty()) return std::shared_ptr<const LsmReader>();
    if (!files.empty()) context_->ReleaseGil();
    return OpenReader(std::move(states), files);
  }

  Status Check(const LsmReader& reader, const KeyRange& range, uint64_t known) const {
    if (range.upper && *range.upper <= range.lower) return Status::OK();
    const PlainTable& table = target_.table;
    const bool expires = table.expiry.exists();
    const int64_t expired_until = expires ? target_.ExpiredUntil(*context_) : 0;
    ScanOptions options;
    options.columns = table.key;
    const auto times = static_cast<size_t>(std::ranges::find(options.columns, table.expiry.column) - options.columns.begin());
    if (expires && times == options.columns.size()) options.columns.push_back(table.expiry.column);
    options.batch_rows_max = kScanRows;
    options.lower = range.lower;
    options.has_upper = range.upper.has_value();
    options.upper = range.upper.value_or("");
    options.versions = options.drop_tombstones = true;
    std::shared_ptr<MergeCursor> cursor;
    ARROW_RETURN_NOT_OK(reader.Scan(std::move(options), &cursor));
    for (;;) {
      ScanBatch batch;
      ARROW_RETURN_NOT_OK(cursor->Next(&batch));
      if (batch.rows == nullptr) return Status::OK();
      context_->CountWork(16 * batch.rows->num_rows());
      const auto* indexes = batch.indexes->data()->GetValues<uint64_t>(1);
      for (int64_t row = 0; row < batch.rows->num_rows(); ++row) {
        if (indexes[row] <= since_ || indexes[row] == known || indexes[row] == context_->index) continue;
        if (expires && Expiry::IsUpTo(*batch.rows->column_data()[times], row, expired_until)) continue;
        return context_->Refuse({.code = "range_changed", .number = indexes[row]});
      }
    }
  }

  const ChangePart& part_;
  WritableTable& target_;
  EntryContext* const context_;
  const uint64_t since_;
};

}  // namespace marble
