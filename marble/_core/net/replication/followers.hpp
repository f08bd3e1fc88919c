// Who waits for changes of a group's tables: whom to call when there may be something for them.
//
// Thread safety: `CalledFollowers` all of it, the rest is guarded by the group.
#pragma once

#include <algorithm>
#include <cstdint>
#include <mutex>
#include <unordered_map>
#include <utility>
#include <vector>

#include "net/replication/client_writes.hpp"
#include "raft/recent_entries.hpp"

namespace marble {

// The numbers of those on one stream for whom there may be something.
class CalledFollowers {
 public:
  explicit CalledFollowers(Bell* bell) : bell_(bell) {}

  void Call(uint64_t number) {
    {
      const std::lock_guard lock(mutex_);
      numbers_.push_back(number);
    }
    bell_->Ring();
  }
  std::vector<uint64_t> Take() {
    const std::lock_guard lock(mutex_);
    return std::exchange(numbers_, {});
  }

 private:
  Bell* const bell_;
  std::mutex mutex_;  // nobody who has it asks for another
  std::vector<uint64_t> numbers_;
};

struct Follower {
  uint64_t number;
  uint64_t since;  // it knows everything up to this entry
  std::vector<uint32_t> tables;
  CalledFollowers* stream;
  bool called = false;  // else nothing that is committed behind `since` concerns it
  bool told = false;    // that it waits

  void Call() {
    if (!std::exchange(called, true)) stream->Call(number);
  }
};

class TableFollowers {
 public:
  bool empty() const { return by_table_.empty(); }
  void Add(Follower* follower) {
    for (const uint32_t table : follower->tables) by_table_.emplace(table, follower);
  }
  void Remove(Follower* follower) {
    for (const uint32_t table : follower->tables) {
      auto [each, end] = by_table_.equal_range(table);
      while (each != end) each = each->second == follower ? by_table_.erase(each) : std::next(each);
    }
  }
  // Something has happened to `table`, or may have.
  void Call(uint32_t table) {
    const bool any = table == RecentEntries::kAnyTable;
    const auto [first, last] = any ? std::pair{by_table_.begin(), by_table_.end()} : by_table_.equal_range(table);
    for (auto each = first; each != last; ++each) each->second->Call();
  }

 private:
  std::unordered_multimap<uint32_t, Follower*> by_table_;
};

}  // namespace marble
