// A scan in key order as several, one behind the other, so that threads can read them at the same time.
//
// Ownership: shares the reader; the scans that it gives outlive it.
// Thread safety: for one thread at a time. The scans are independent of each other.
// Invariants:
//   1. The parts' ranges of keys follow each other without a gap, and cover that of the whole. A key lies in one of them, and so do
//      all of its versions, whichever source has them.
//   2. Where to cut is known from the indexes of files alone: no block is read for it.
#pragma once

#include "lsm/lsm.hpp"

#include <algorithm>
#include <cstdint>
#include <memory>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

namespace marble {

constexpr uint64_t kRestBytes = 32 << 20;  // Blocks with so many bytes are another part, however few rows they have.

// A block of a level, and its first key; `ended` behind the last.
struct PlaceInLevel {
  const Level* level;
  size_t file;
  size_t block = 0;
  bool ended = false;
  std::string_view first_key;

  PlaceInLevel(const Level& from, std::string_view lower) : level(&from), file(from.FindFile(lower)) {
    if (file < level->files.size()) block = level->files[file]->FindBlock(lower);
    Look();
  }
  const BlockEntry& entry() const noexcept { return level->files[file]->entry(block); }
  uint64_t rows() const noexcept { return level->IsWanted(file, block) ? entry().rows : 0; }
  void Step() noexcept {
    if (++block == level->files[file]->blocks()) {
      ++file;
      block = 0;
    }
    Look();
  }

 private:
  void Look() noexcept {
    ended = file == level->files.size();
    if (!ended) first_key = level->files[file]->first_key(block);
  }
};

// Sets `cut` to the first key of a block, above `range.lower`, that has about `rows` rows of wanted blocks before it in the range: no more
// where one level has them all, unless the first block has. False if no more than `rest` rows would be left behind it, unless they are long.
inline bool FindCut(const Levels& levels, const ScanOptions& range, uint64_t rows, uint64_t rest, std::string* cut) {
  std::vector<PlaceInLevel> places;
  places.reserve(levels.size());
  for (const Level& level : levels) places.emplace_back(level, range.lower);
  std::string_view found;
  uint64_t taken = 0;
  uint64_t behind = 0;
  uint64_t behind_bytes = 0;
  while (found.empty() || (behind <= rest && behind_bytes <= kRestBytes)) {
    PlaceInLevel* next = nullptr;
    for (PlaceInLevel& place : places) {
      if (!place.ended && (next == nullptr || place.first_key < next->first_key)) next = &place;
    }
    if (next == nullptr || (range.has_upper && next->first_key >= range.upper)) return false;
    const uint64_t more = next->rows();
    if (found.empty() && taken > 0 && taken + more > rows && next->first_key > range.lower) found = next->first_key;
    (found.empty() ? taken : behind) += more;
    if (!found.empty() && more > 0) behind_bytes += next->entry().bytes;
    next->Step();
  }
  *cut = found;
  return true;
}

class ScanParts {
 public:
  // `range` is of a scan in key order without a limit.
  ScanParts(std::shared_ptr<const LsmReader> reader, ScanOptions range) : reader_(std::move(reader)), left_(std::move(range)) {}

  // Whether there is another part.
  bool more() const noexcept { return more_; }

  // Sets `out` to the scan of the next part, to null after the last. `rows` and `rest`: see FindCut.
  arrow::Status Next(uint64_t rows, uint64_t rest, std::shared_ptr<MergeCursor>* out) noexcept {
    return Guarded([&]() -> arrow::Status {
      out->reset();
      if (!more_) return arrow::Status::OK();
      ScanOptions part = left_;
      const bool cut = FindCut(reader_->levels(), left_, rows, rest, &part.upper);
      part.has_upper = part.has_upper || cut;
      std::string behind = cut ? part.upper : std::string();
      ARROW_RETURN_NOT_OK(reader_->Scan(std::move(part), out));
      left_.lower = std::move(behind);
      more_ = cut;
      return arrow::Status::OK();
    });
  }

 private:
  const std::shared_ptr<const LsmReader> reader_;
  ScanOptions left_;  // What no part has had yet,
  bool more_ = true;  // if there is anything.
};

}  // namespace marble
