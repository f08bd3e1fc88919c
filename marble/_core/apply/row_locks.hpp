// The keys and key ranges of one table that prepared distributed transactions have locked.
//
// Ownership: borrows each key for as long as it is locked. Thread safety: owned by the applying thread.
// Invariant: no two transactions lock the same key, so one set serves them all.
#pragma once

#include <algorithm>
#include <string>
#include <string_view>
#include <unordered_set>
#include <vector>

#include "lsm/small_scan.hpp"

namespace marble {

class RowLocks {
 public:
  bool empty() const { return keys_.empty() && unhashed_.empty() && ranges_.empty(); }

  void Clear() noexcept { *this = {}; }
  void Set(const std::vector<std::string>& keys, bool locked) {
    if (locked) return unhashed_.push_back(&keys);
    if (!unhashed_.empty() && unhashed_.back() == &keys) return unhashed_.pop_back();
    Hash();
    for (const std::string& key : keys) keys_.erase(key);
  }
  void Set(const KeyRange& range, bool locked) {
    if (locked) return ranges_.push_back(range);
    const auto found = std::ranges::find_if(ranges_, [&](const KeyRange& each) { return each.lower == range.lower && each.upper == range.upper; });
    if (found != ranges_.end()) ranges_.erase(found);
  }

  bool Conflicts(const KeyColumn& keys) const {
    Hash();
    for (int64_t row = 0; row < keys.rows; ++row) {
      const std::string_view key = KeyBytes(keys, row);
      if (keys_.contains(key) || std::ranges::any_of(ranges_, [key](const KeyRange& each) { return each.Has(key); })) return true;
    }
    return false;
  }
  bool Conflicts(const KeyRange& range) const {
    Hash();
    const auto overlaps = [&](const KeyRange& each) { return (!each.upper || range.lower < *each.upper) && (!range.upper || each.lower < *range.upper); };
    return std::ranges::any_of(keys_, [&](std::string_view key) { return range.Has(key); }) || std::ranges::any_of(ranges_, overlaps);
  }

 private:
  // Only when another entry needs to know: a large transaction often has its table to itself.
  void Hash() const {
    for (const auto* keys : unhashed_) keys_.insert(keys->begin(), keys->end());
    unhashed_.clear();
  }

  mutable std::vector<const std::vector<std::string>*> unhashed_;
  mutable std::unordered_set<std::string_view> keys_;
  std::vector<KeyRange> ranges_;
};

}  // namespace marble
