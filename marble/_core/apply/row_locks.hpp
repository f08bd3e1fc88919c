// The keys and key ranges of one table that prepared distributed transactions have locked.
//
// Thread safety: owned by the applying thread.
// Invariant: no two transactions lock the same key, so one set serves them all.
#pragma once

#include <algorithm>
#include <set>
#include <string>
#include <vector>

#include "lsm/small_scan.hpp"

namespace marble {

class RowLocks {
 public:
  bool empty() const { return keys_.empty() && ranges_.empty(); }

  void Clear() noexcept { *this = {}; }
  void Set(const std::string& key, bool locked) { locked ? (void)keys_.insert(key) : (void)keys_.erase(key); }
  void Set(const KeyRange& range, bool locked) {
    if (locked) return ranges_.push_back(range);
    const auto found = std::ranges::find_if(ranges_, [&](const KeyRange& each) { return each.lower == range.lower && each.upper == range.upper; });
    if (found != ranges_.end()) ranges_.erase(found);
  }

  bool Conflicts(const KeyColumn& keys) const {
    for (int64_t row = 0; row < keys.rows; ++row) {
      const std::string_view key = KeyBytes(keys, row);
      if (keys_.contains(key) || std::ranges::any_of(ranges_, [key](const KeyRange& each) { return each.Has(key); })) return true;
    }
    return false;
  }
  bool Conflicts(const KeyRange& range) const {
    const auto overlaps = [&](const KeyRange& each) { return (!each.upper || range.lower < *each.upper) && (!range.upper || each.lower < *range.upper); };
    const auto next = keys_.lower_bound(range.lower);
    return (next != keys_.end() && range.Has(*next)) || std::ranges::any_of(ranges_, overlaps);
  }

 private:
  std::set<std::string, std::less<>> keys_;
  std::vector<KeyRange> ranges_;
};

}  // namespace marble
