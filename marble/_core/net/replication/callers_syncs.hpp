// Syncs that their callers do not wait for: of what has come while a stream's thread was at the disk, and of what the node's process writes in groups
// with other voters. No deadline would get that out of a disk that hangs.
//
// Ownership: groups stay until `Run` has returned. Thread safety: all of it; one thread runs.
// Invariant: what `Ask` has taken is synced, also after `End`.
#pragma once

#include <algorithm>
#include <condition_variable>
#include <mutex>
#include <span>
#include <utility>
#include <vector>

namespace marble {

class GroupEnd;
// Writes to the disk what these groups have for it, with one sync. It stands in group_turns.hpp.
void SyncAll(const std::vector<GroupEnd*>& groups);

class CallersSyncs {
 public:
  // False: no thread runs, and the caller is to sync by himself.
  bool Ask(GroupEnd* group) { return Ask({&group, 1}); }
  // These share a sync.
  bool Ask(std::span<GroupEnd* const> groups) {
    {
      const std::lock_guard lock(mutex_);
      if (!runs_ || ends_) return false;
      for (GroupEnd* group : groups) {
        if (std::ranges::find(groups_, group) == groups_.end()) groups_.push_back(group);
      }
    }
    asked_.notify_one();
    return true;
  }
  void Run() {
    std::unique_lock lock(mutex_);
    runs_ = true;
    while (true) {
      asked_.wait(lock, [this] { return ends_ || !groups_.empty(); });
      const auto groups = std::exchange(groups_, {});
      if (groups.empty()) return;
      lock.unlock();
      SyncAll(groups);
      lock.lock();
    }
  }
  void End() {
    const std::lock_guard lock(mutex_);
    ends_ = true;
    asked_.notify_one();
  }

 private:
  std::mutex mutex_;
  std::condition_variable asked_;
  std::vector<GroupEnd*> groups_;
  bool runs_ = false, ends_ = false;
};

}  // namespace marble
