// What change feeds need to know about applied entries, beyond the log. It waits here until Python takes it into marble/lsm/outcomes.py.
//
// Thread safety: the applying thread adds, and any thread takes.
#pragma once

#include <atomic>
#include <map>
#include <memory>
#include <mutex>
#include <span>
#include <utility>
#include <vector>

#include "apply/found_rows.hpp"
#include "rows/joined_columns.hpp"

namespace marble {

// Added to a table's id, these name its other kinds of kept rows: UPDATED and EXPIRY in marble/lsm/kept_rows.py.
constexpr uint32_t kUpdatedRows = 1U << 30, kExpiryRows = 1U << 31;

struct EntryRows {
  std::shared_ptr<arrow::RecordBatch> rows;
  uint64_t index = 0;
  uint32_t kind = 0;
};

// Rows of several entries.
struct IndexedRows {
  std::shared_ptr<arrow::RecordBatch> rows;
  std::shared_ptr<arrow::Buffer> indexes;  // uint64: the log index of each row
  uint32_t table = 0;
};

constexpr int64_t kJoinBytesMax = 16 << 20;  // of one joined batch, far below what 32-bit offsets reach

inline arrow::Result<IndexedRows> JoinEntryRows(std::span<const EntryRows> parts) {
  IndexedRows all;
  arrow::RecordBatchVector batches;
  batches.reserve(parts.size());
  for (const EntryRows& part : parts) batches.push_back(part.rows);
  ARROW_ASSIGN_OR_RAISE(all.rows, JoinBatches(batches));
  ARROW_ASSIGN_OR_RAISE(all.indexes, arrow::AllocateBuffer(all.rows->num_rows() * 8));
  auto* index = all.indexes->mutable_data_as<uint64_t>();
  for (const EntryRows& part : parts) index = std::fill_n(index, part.rows->num_rows(), part.index);
  return all;
}

// Joins `parts` into as few batches as their schemas and `kJoinBytesMax` allow.
inline arrow::Status JoinInPieces(std::span<const EntryRows> parts, uint32_t table, std::vector<IndexedRows>* out) {
  for (size_t first = 0, end = 0; first < parts.size(); first = end) {
    const arrow::Schema& schema = *parts[first].rows->schema();
    int64_t bytes = AboutBytes(*parts[end++].rows);
    while (end < parts.size() && parts[end].rows->schema().get() == &schema && (bytes += AboutBytes(*parts[end].rows)) <= kJoinBytesMax) ++end;
    ARROW_ASSIGN_OR_RAISE(out->emplace_back(), JoinEntryRows(parts.subspan(first, end - first)));
    out->back().table = table;
  }
  return arrow::Status::OK();
}

struct TakenNotes {
  std::vector<uint64_t> idle;                       // entries without effect
  std::vector<std::pair<uint64_t, uint64_t>> late;  // entries that ran at a later timestamp than their own, and that timestamp
  uint64_t lost_before = 0;                         // No before-images are known up to this entry, which replaced too many rows.
  std::vector<IndexedRows> sums, before;
};

class OutcomeNotes {
 public:
  // Rows of entries up to this one have been added. An entry runs twice if the tables are rebuilt in the middle of a batch.
  uint64_t noted_until = 0;

  bool empty() const noexcept { return empty_; }
  int64_t bytes() const noexcept { return bytes_; }

  void AddIdle(uint64_t index) { Lock()->idle.push_back(index); }
  void AddLate(uint64_t index, uint64_t time_us) { Lock()->late.emplace_back(index, time_us); }
  // `table`: the id that it was created with. A batch of `before` is null if it had too many rows.
  void AddRows(uint32_t table, const std::vector<EntryRows>& sums, const std::vector<EntryRows>& before) {
    if (sums.empty() && before.empty()) return;
    const auto locked = Lock();
    const auto add = [&](const std::vector<EntryRows>& parts, Kept* kept) {
      for (const EntryRows& part : parts) {
        if (part.index <= noted_until) continue;
        if (part.rows == nullptr) {
          locked->lost_before = std::max(locked->lost_before, part.index);
        } else {
          bytes_ += AboutBytes(*(*kept)[table | part.kind].emplace_back(part).rows);
        }
      }
    };
    add(sums, &sums_);
    add(before, &before_);
  }

  arrow::Status Take(TakenNotes* out) noexcept {
    return Guarded([&]() -> arrow::Status {
      Kept sums, before;
      {
        const std::lock_guard lock(mutex_);
        *out = std::exchange(notes_, {});
        sums.swap(sums_);
        before.swap(before_);
        bytes_ = 0;
        empty_ = true;
      }
      for (const auto& [table, parts] : sums) ARROW_RETURN_NOT_OK(JoinInPieces(parts, table, &out->sums));
      for (auto& [table, parts] : before) {
        std::erase_if(parts, [out](const EntryRows& part) { return part.index <= out->lost_before; });
        ARROW_RETURN_NOT_OK(JoinInPieces(parts, table, &out->before));
      }
      return arrow::Status::OK();
    });
  }

 private:
  using Kept = std::map<uint32_t, std::vector<EntryRows>>;
  struct Locked {
    std::unique_lock<std::mutex> lock;
    TakenNotes* notes;
    TakenNotes* operator->() const { return notes; }
  };

  Locked Lock() {
    Locked locked{std::unique_lock(mutex_), &notes_};
    empty_ = false;
    return locked;
  }

  std::mutex mutex_;  // No batch is freed under it: that may take the GIL.
  TakenNotes notes_;
  Kept sums_, before_;
  std::atomic<int64_t> bytes_ = 0;
  std::atomic<bool> empty_ = true;
};

}  // namespace marble
