// Scans many key ranges one after the other, and joins their rows into batches.
//
// Ownership: shares the reader. Thread safety: `Next` takes a lock.
// Invariant: an error comes after the rows before it.
#pragma once

#include <algorithm>
#include <memory>
#include <mutex>
#include <utility>
#include <vector>

#include "lsm/small_scan.hpp"
#include "rows/expiry.hpp"

namespace marble {

class RangesCursor {
 public:
  // The limit of `options` counts for each range. Rows with up to `expired_until` in the scan's column `times` come too, but do not count.
  RangesCursor(std::shared_ptr<const LsmReader> reader, ScanOptions options, int times, int64_t expired_until)
      : reader_(std::move(reader)), options_(std::move(options)), limit_(options_.limit), times_(times), expired_until_(expired_until) {}

  void Add(std::string lower, bool has_upper, std::string upper) {
    ranges_.push_back({std::move(lower), has_upper ? std::optional(std::move(upper)) : std::nullopt});
  }

  // Sets `out` to the next batch, or to null after the last.
  arrow::Status Next(std::shared_ptr<arrow::RecordBatch>* out) noexcept {
    return Guarded([&]() -> arrow::Status {
      const std::lock_guard<std::mutex> guard(mutex_);
      const uint64_t bytes_max = std::min<uint64_t>(options_.batch_bytes_max, kScanBytesMax);
      arrow::RecordBatchVector batches;
      for (uint64_t rows = 0, bytes = 0; rows < rows_wanted_;) {
        const arrow::Status status = Read();
        if (!status.ok() && batches.empty()) return status;
        if (read_ == nullptr) break;
        rows += static_cast<uint64_t>(read_->num_rows());
        for (const auto& column : read_->column_data()) bytes += static_cast<uint64_t>(AboutBytes(*column));
        if (!batches.empty() && (rows > options_.batch_rows_max || bytes > bytes_max)) break;
        batches.push_back(std::exchange(read_, nullptr));
      }
      rows_wanted_ = std::min<uint64_t>(8 * rows_wanted_, kScanBatchRows);
      *out = nullptr;
      return batches.empty() ? arrow::Status::OK() : JoinBatches(batches).Value(out);
    });
  }

 private:
  // Fills `read_`, unless all ranges have ended.
  arrow::Status Read() {
    while (read_ == nullptr && (cursor_ != nullptr || begun_ < ranges_.size())) {
      if (cursor_ == nullptr) {
        const KeyRange& range = ranges_[begun_];
        options_.lower = range.lower;
        options_.has_upper = range.upper.has_value();
        options_.upper = range.upper.value_or("");
        ARROW_RETURN_NOT_OK(Begin(limit_));
        living_ = 0;
        ++begun_;
      }
      ScanBatch batch;
      ARROW_RETURN_NOT_OK(cursor_->Next(&batch));
      if (batch.rows != nullptr) {
        Take(std::move(batch.rows));
      } else if (const uint64_t given = scanned_; given == asked_ && living_ < limit_) {
        ARROW_RETURN_NOT_OK(Begin(2 * given));  // Expired rows have used up the limit.
        repeated_ = given;
      } else {
        cursor_.reset();
      }
    }
    return arrow::Status::OK();
  }

  arrow::Status Begin(uint64_t limit) {
    std::shared_ptr<MergeCursor> cursor;
    options_.limit = limit;
    ARROW_RETURN_NOT_OK(reader_->Scan(options_, &cursor));
    cursor_ = std::move(cursor);
    asked_ = limit;
    scanned_ = repeated_ = 0;
    return arrow::Status::OK();
  }

  // Sets `read_` to those of `rows` that an earlier scan of this range has not given.
  void Take(std::shared_ptr<arrow::RecordBatch> rows) {
    const int64_t count = rows->num_rows(), first = static_cast<int64_t>(repeated_ - std::min(repeated_, scanned_));
    scanned_ += static_cast<uint64_t>(count);
    if (first >= count) return;
    for (int64_t row = first; row < count && living_ < limit_; ++row) {
      living_ += times_ < 0 || !Expiry::IsUpTo(*rows->column_data()[static_cast<size_t>(times_)], row, expired_until_);
    }
    read_ = first == 0 ? std::move(rows) : rows->Slice(first);
  }

  const std::shared_ptr<const LsmReader> reader_;
  ScanOptions options_;
  const uint64_t limit_;
  const int times_;  // below 0: no rows expire
  const int64_t expired_until_;
  uint64_t asked_ = 0, scanned_ = 0, repeated_ = 0;  // rows of `cursor_`: its limit, those it has given, and those to skip
  uint64_t living_ = 0;                              // rows of its range that count
  std::vector<KeyRange> ranges_;
  size_t begun_ = 0;
  std::shared_ptr<MergeCursor> cursor_;
  std::shared_ptr<arrow::RecordBatch> read_;
  uint64_t rows_wanted_ = 256;  // It grows, so that a reader of few rows has few read.
  std::mutex mutex_;
};

}  // namespace marble
