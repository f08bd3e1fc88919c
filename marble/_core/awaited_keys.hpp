// Which small writes may share an entry, and with it an index.
//
// Who awaits a write may go on "unless the row has changed since my index". A later write of that row in the same entry would escape him.
// Ownership: nothing is kept of the keys but their hashes. Thread safety: none.
// Invariant: in an entry no write has a key of an awaited write before it. Equal hashes of other keys cost an entry.
#pragma once

#include <algorithm>
#include <bit>
#include <cstdint>
#include <memory>
#include <utility>
#include <vector>

#include "partition.hpp"

namespace marble {

constexpr int64_t kSharingBytesMax = 64 << 10;  // A larger write is worth an entry of its own.
constexpr int64_t kSharedBytesMax = 1 << 20;    // of all writes in one entry

// Those of one entry.
class AwaitedKeys {
 public:
  // Whether the write of rows [first, end) may come next. If so, it has.
  bool Admit(const KeyColumn& keys, int64_t first, int64_t end, bool awaited) {
    for (int64_t row = first; count_ > 0 && row < end; ++row) {
      if (SlotOf(HashOf(keys, row)) != kFree) return false;
    }
    if (!awaited) return true;
    count_ += static_cast<size_t>(end - first);
    if (2 * count_ > slots_.size()) Grow();
    for (int64_t row = first; row < end; ++row) Put(HashOf(keys, row));
    return true;
  }
  // The same for all of `rows`, which are right for the table of `codec`.
  bool Admit(const KeyCodec& codec, const arrow::RecordBatch& rows, bool awaited) {
    if (count_ == 0 && !awaited) return true;
    const auto keys = KeysIn(codec, rows);
    return keys.ok() && Admit(**keys, 0, rows.num_rows(), awaited);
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

// A write's number of rows, and whether it is awaited.
using JoinedWrite = std::pair<int64_t, bool>;

// How many of `writes`, whose rows follow each other in `rows`, go into each entry.
inline arrow::Result<std::vector<size_t>> WritesPerEntry(const KeyCodec& codec, const arrow::RecordBatch& rows, const std::vector<JoinedWrite>& writes) {
  if (std::ranges::none_of(writes, &JoinedWrite::second)) return std::vector{writes.size()};
  ARROW_ASSIGN_OR_RAISE(const auto keys, KeysIn(codec, rows));
  std::vector<size_t> counts{0};
  AwaitedKeys entry;
  int64_t first = 0;
  for (const auto& [length, awaited] : writes) {
    if (length < 0 || length > rows.num_rows() - first) return arrow::Status::Invalid("the writes have other rows than these");
    while (!entry.Admit(*keys, first, first + length, awaited)) {
      entry = {};
      counts.push_back(0);
    }
    ++counts.back();
    first += length;
  }
  return counts;
}

}  // namespace marble
