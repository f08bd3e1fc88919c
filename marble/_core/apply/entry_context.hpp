// What every condition and operation needs to know about the entry that it belongs to.
//
// Thread safety: owned by the applying thread.
#pragma once

#include <Python.h>

#include <arrow/record_batch.h>
#include <arrow/status.h>

#include <cstdint>
#include <memory>
#include <string>
#include <utility>
#include <vector>

#include "threads/gil.hpp"

namespace marble {

// Why an entry has no effect. It follows from the log alone. marble/lsm/refusals.py turns it into an error, and documents each code's values.
struct Refusal {
  const char* code = "";
  int column = -1;
  uint64_t number = 0;
  std::shared_ptr<arrow::RecordBatch> given = nullptr;
  std::shared_ptr<arrow::RecordBatch> stored = nullptr;
  std::string text = {};
};

// Any other error is this replica's own: a corrupt file, or no memory.
inline bool IsRefusal(const arrow::Status& status) noexcept { return status.IsCancelled(); }

// A staged transaction that has committed. Its rows have the log indexes of its stages, but became visible at `commit`.
struct StagedCommit {
  uint32_t origin = 0;  // of a table
  uint64_t begin = 0, commit = 0;
};

class EntryContext {
 public:
  uint64_t index = 0;
  uint64_t time_us = 0;     // the highest timestamp in the log so far
  uint64_t dated_from = 0;  // From this log index on, every replica knows which entry wrote each row.
  bool dry_run = false;     // The entry will be rolled back.
  bool owns_locks = false;  // The entry belongs to a prepared or staged transaction, so its keys are locked for it.
  bool holds_gil = false;   // The caller does, and allows it to be released.
  int64_t kept_bytes = 0;   // of before-images and sums, in this run
  Refusal refusal;
  std::vector<StagedCommit> staged_commits;  // in order of `commit`

  // Rows of this table with a higher log index than the result were not yet visible at `since`.
  uint64_t WrittenSince(uint32_t origin, uint64_t since) const noexcept {
    for (auto each = staged_commits.rbegin(); each != staged_commits.rend() && since < each->commit; ++each) {
      if (each->origin == origin && each->begin < since) return each->begin;
    }
    return since;
  }

  arrow::Status Refuse(Refusal why) {
    refusal = std::move(why);
    return arrow::Status::Cancelled("refused");
  }

  // The GIL is released at the first large payload or file read, and stays released until the run ends. Taking it back can cost milliseconds.
  void ReleaseGil() noexcept {
    if (holds_gil && thread_ == nullptr) thread_ = PyEval_SaveThread();
  }
  void CountWork(int64_t bytes) noexcept {
    work_bytes_ += bytes;
    if (bytes >= kShortBytes || work_bytes_ >= 8 * kShortBytes) ReleaseGil();
  }
  void AcquireGil() noexcept {
    work_bytes_ = 0;
    TakeGil(std::exchange(thread_, nullptr));
  }

 private:
  PyThreadState* thread_ = nullptr;
  int64_t work_bytes_ = 0;
};

}  // namespace marble
