// Which entry of a leader's log wrote a key last, so that a read need not wait until writes of other rows are applied.
//
// Layout: keys and tables share a fixed number of slots, by their hashes. A slot has the last entry of any of them.
// Thread safety: none.
// Invariant: no entry behind the one that `Before` gives changes what was asked about. An entry that was not noted may have changed anything.
#pragma once

#include <algorithm>
#include <cstdint>
#include <string_view>
#include <vector>

#include "rows/plain_table.hpp"

namespace marble {

class LastWrites {
 public:
  // A read depends on a write if they share one of these.
  using Slots = std::vector<uint32_t>;

  // `rows` are right for `table`.
  static Slots OfWrite(const PlainTable& table, const arrow::RecordBatch& rows) {
    const auto keys = rows.num_rows() > kKeysMax ? nullptr : table.EncodeKeys(rows, table.key);
    if (keys == nullptr) return OfTable(table.id);
    Slots slots{SlotOf(table.id, kAnyWrite)};
    for (int64_t row = 0; row < keys->rows; ++row) slots.push_back(SlotOf(table.id, HashKey(KeyBytes(*keys, row))));
    return slots;
  }
  // Of what may change any of its rows.
  static Slots OfTable(uint32_t table) { return {SlotOf(table, kAnyWrite), SlotOf(table, kAnyKey)}; }
  static Slots OfLookUp(uint32_t table, const std::vector<std::string>& keys) {
    Slots slots{SlotOf(table, kAnyKey)};
    for (const std::string& key : keys) slots.push_back(SlotOf(table, HashKey(key)));
    return slots;
  }
  static Slots OfScan(uint32_t table) { return {SlotOf(table, kAnyWrite)}; }

  // Entry `index`, the last of the log, changes nothing but rows with these slots. None: that is not known.
  void Note(uint64_t index, const Slots& slots) {
    if (slots.empty()) return;
    if (index != noted_ + 1) unknown_ = index - 1;
    noted_ = index;
    entries_.resize(kSlots);
    for (const uint32_t slot : slots) entries_[slot] = index;
  }
  // The first entry after which a read with these slots finds the same as after entry `index`, as far as is known.
  uint64_t Before(uint64_t index, const Slots& slots) const {
    if (entries_.empty() || index > noted_) return index;
    uint64_t last = unknown_;
    for (const uint32_t slot : slots) last = std::max(last, entries_[slot]);
    return std::min(last, index);
  }

 private:
  static constexpr int kSlotBits = 13;
  static constexpr size_t kSlots = size_t{1} << kSlotBits;
  static constexpr int64_t kKeysMax = 256;  // A write with more would take too many slots from other tables.
  static constexpr uint64_t kAnyWrite = 0, kAnyKey = 1;  // In the place of a key's hash.

  static uint32_t SlotOf(uint32_t table, uint64_t hash) {
    return static_cast<uint32_t>((hash + uint64_t{table} * 2) * 0x9e3779b97f4a7c15U >> (64 - kSlotBits));
  }

  std::vector<uint64_t> entries_;
  uint64_t noted_ = 0, unknown_ = 0;  // the last entry that was noted, and the last before it that was not
};

}  // namespace marble
