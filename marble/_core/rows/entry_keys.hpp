// Which small writes may share an entry, and with it an index.
//
// The index of a write is used for `unchanged_since`, which would miss a later write of the same row in the same entry.
// Ownership: nothing is kept of the keys but their hashes. Thread safety: none.
// Invariant: in an entry no write has a key of a write before it. Equal hashes of other keys cost an entry.
#pragma once

#include <algorithm>
#include <bit>
#include <cstdint>
#include <memory>
#include <utility>
#include <vector>

#include "rows/partition.hpp"

namespace marble {

constexpr int64_t kSharingBytesMax = 64 << 10;  // A larger write is worth an entry of its own.
constexpr int64_t kSharedBytesMax = 1 << 20;    // of all writes in one entry

// Those of one entry.
class EntryKeys {
 public:
  // Whether the write of rows [first, end) may come next. If so, it has.
  bool Admit(const KeyColumn& keys, int64_t first, int64_t end) {
    for (int64_t row = first; count_ > 0 && row < end; ++row) {
      if (SlotOf(HashOf(keys, row)) != kFree) return false;
    }
    count_ += static_cast<size_t>(end - first);
    if (2 * count_ > slots_.size()) Grow();
    for (int64_t row = first; row < end; ++row) Put(HashOf(keys, row));
    return true;
  }
  // The same for all of `rows`, which are right for the table of `codec`.
  bool Admit(const KeyCodec& codec, const arrow::RecordBatch& rows) {
    const auto keys = KeysIn(codec, rows);
    return keys.ok() && Admit(**keys, 0, rows.num_rows());
  }

 private:
  static constexpr uint64_t kFree = 0;

  static uint64_t HashOf(const KeyColumn& keys, int64_t row) { return HashKey(KeyBytes(keys, row)) | uint64_t{1} << 63; }
  uint64_t& SlotOf(uint64_t hash) {
    const size_t mask = slots_.size() - 1;
    size_t at = hash & mask;
    while (slots_[at] != kFree && slots_[at] != hash) at = (at + 1) & mask;
    return slots_[at];
  }
  void Put(uint64_t hash) { SlotOf(hash) = hash; }
  void Grow() {
    for (const uint64_t hash : std::exchange(slots_, std::vector<uint64_t>(std::bit_ceil(4 * count_)))) {
      if (hash != kFree) Put(hash);
    }
  }

  std::vector<uint64_t> slots_;
  size_t count_ = 0;  // Keys that repeat within a write count again.
};

// How many writes go into each entry. Their rows follow each other in `rows`; `lengths` says how many each has.
inline arrow::Result<std::vector<size_t>> WritesPerEntry(const KeyCodec& codec, const arrow::RecordBatch& rows, const std::vector<int64_t>& lengths) {
  ARROW_ASSIGN_OR_RAISE(const auto keys, KeysIn(codec, rows));
  std::vector<size_t> counts{0};
  EntryKeys entry;
  int64_t first = 0;
  for (const int64_t length : lengths) {
    if (length < 0 || length > rows.num_rows() - first) return arrow::Status::Invalid("the writes have other rows than these");
    while (!entry.Admit(*keys, first, first + length)) {
      entry = {};
      counts.push_back(0);
    }
    ++counts.back();
    first += length;
  }
  return counts;
}

}  // namespace marble
