// What several groups of a node have to do at the same time, done together: one sync for all, and one message to each peer.
//
// Each group is looked at by itself, as if it were alone; nobody holds two of them at a time.
#pragma once

#include <algorithm>
#include <chrono>
#include <memory>
#include <optional>
#include <utility>
#include <vector>

#include "net/replication/replicator.hpp"

namespace marble {

// What a caller of this process changes in `group`, whose tables are as they were when entry `known_at` had been applied.
struct OwnChanges {
  Replicator* group = nullptr;
  std::vector<PlainChange> parts;
  uint64_t known_at = 0;
};

class GroupTurns {
 public:
  // Writes what these have for the disk, unless somebody is at it, who goes on then.
  static void Sync(const std::vector<Replicator*>& groups) {
    for (auto left = groups; !left.empty();) {
      left = SyncOnce(left, /*waits=*/true);
      std::erase_if(left, [](Replicator* group) {
        const std::lock_guard lock(group->mutex_);
        return group->LeavesRest();
      });
    }
    GoOn(groups);
  }

  // Makes an entry of each of `changes`, of which no two are for one group, on the thread of a caller of this process, and waits for a moment until
  // they are committed.
  static std::vector<LocalWrite> Write(std::vector<OwnChanges> changes, int64_t entry_bytes_max) {
    const auto came = std::chrono::steady_clock::now();
    std::vector<LocalWrite> writes(changes.size());
    std::vector<std::pair<Replicator*, LocalWrite*>> appended;
    for (size_t i = 0; i < changes.size(); ++i) {
      auto& [group, parts, known_at] = changes[i];
      LocalWrite* const write = &writes[i];
      if (group->AppendHere(std::move(parts), entry_bytes_max, known_at, {&write, 1})) appended.emplace_back(group, write);
    }
    Commit(appended, came);
    return writes;
  }
  // Its second half: has what is `appended` sent and synced, and waits.
  static void Commit(const std::vector<std::pair<Replicator*, LocalWrite*>>& appended, std::chrono::steady_clock::time_point came) {
    std::vector<Replicator*> groups;
    for (const auto& [group, write] : appended) groups.push_back(group);
    const auto shared = std::ranges::find_if(groups, &Replicator::HasOtherVoters);
    const bool beside = shared != groups.end() && (*shared)->streams_->syncs.Ask(std::vector<GroupEnd*>(groups.begin(), groups.end()));
    GoOn(groups);
    const auto until = std::chrono::steady_clock::now() + kOwnWait;
    if (!beside && groups.size() > 1) GoOn(SyncOnce(groups, /*waits=*/false));
    for (const auto& [group, write] : appended) group->AwaitHere(write, beside, came, until);
  }

  // Sends the questions of these that may go now.
  static void Ask(const std::vector<Replicator*>& groups) {
    Outbox questions;
    for (Replicator* group : groups) group->AskWith(&questions);
    questions.Send();
  }

  // Confirms a read of each of these, for a caller of this process and on its thread: see `Replicator::AwaitRead`.
  static std::vector<uint64_t> Confirm(const std::vector<Replicator*>& groups, uint32_t patience_ms) {
    Bell bell;
    std::vector<std::optional<Replicator::Read>> reads;
    for (Replicator* group : groups) reads.push_back(group->BeginOwnRead(&bell));
    Ask(groups);
    std::vector<uint64_t> indexes;
    for (size_t i = 0; i < groups.size(); ++i) {
      indexes.push_back(reads[i] ? groups[i]->AwaitRead(&bell, *reads[i], std::chrono::milliseconds(patience_ms)) : 0);
    }
    return indexes;
  }

  // Sends the peers of these what they lack, and lets the engine know of what is news.
  static void GoOn(const std::vector<Replicator*>& groups) {
    struct Sending {
      Replicator* group;
      uint64_t node;
      Replicator::Way* way;
      Replicator::Parcel parcel;
    };
    while (true) {
      std::vector<Sending> all;
      for (Replicator* group : groups) {
        std::unique_lock lock(group->mutex_);
        if (!group->leader_) continue;
        if (const Status status = group->leader_->Cut(); !status.ok()) {
          group->Fail(&lock, status);
          continue;
        }
        for (auto& [node, way] : group->ways_) {
          if (auto parcel = group->NextParcel(node, &way)) all.push_back({group, node, &way, std::move(*parcel)});
        }
      }
      if (all.empty()) break;
      Outbox outbox;
      for (const Sending& each : all) {
        auto packet = each.group->PacketOf(each.node, each.parcel);
        if (packet.ok()) {
          outbox.Add(each.parcel.stream, std::move(*packet));
        } else {
          each.parcel.stream->Break();
        }
      }
      outbox.Send();
      for (const Sending& each : all) {
        const std::lock_guard lock(each.group->mutex_);
        each.group->Sent(each.node, each.way);
        each.group->changed_.notify_all();
      }
    }
    for (Replicator* group : groups) {
      bool news = false;
      {
        const std::lock_guard lock(group->mutex_);
        news = std::exchange(group->news_, false);
      }
      if (news) group->News();
    }
  }

 private:
  // How long a caller of this process waits here, where no signal reaches it.
  static constexpr auto kOwnWait = std::chrono::milliseconds(50);

  // Writes what these have for the disk now, where nobody is at it, and returns those. `waits`: for space on the disk.
  static std::vector<Replicator*> SyncOnce(const std::vector<Replicator*>& groups, bool waits) {
    std::vector<Replicator*> turns;
    std::vector<uint64_t> lends;
    std::vector<std::vector<EntryRun>> runs;
    for (Replicator* group : groups) {
      const std::lock_guard lock(group->mutex_);
      if (auto next = group->BeginWrite(); !next.empty()) {
        turns.push_back(group);
        lends.push_back(group->lend_);
        runs.push_back(std::move(next));
      }
    }
    if (turns.empty()) return turns;
    const auto outcomes = turns.front()->segment_->WriteEach(runs, waits);
    for (size_t i = 0; i < turns.size(); ++i) {
      Replicator* group = turns[i];
      // What found no room in this segment begins the next one.
      const bool full = waits && outcomes[i].ok() && *outcomes[i] == FrameAppender::Outcome::kFull;
      const auto written = full ? group->Write(runs[i], waits) : outcomes[i].Map([](auto each) { return each == FrameAppender::Outcome::kWritten; });
      const Bell::Later later;
      std::unique_lock lock(group->mutex_);
      bool news = false;
      group->EndWrite(&lock, runs[i], lends[i], written, &news);
      group->news_ |= news;
      group->changed_.notify_all();
      if (!group->local_.empty()) group->local_changed_.notify_all();
    }
    return turns;
  }
};

inline std::vector<Replicator*> ReplicatorsOf(const std::vector<GroupEnd*>& groups) {
  std::vector<Replicator*> found;
  for (GroupEnd* group : groups) found.push_back(static_cast<Replicator*>(group));
  return found;
}
inline void SyncAll(const std::vector<GroupEnd*>& groups) { GroupTurns::Sync(ReplicatorsOf(groups)); }
inline void GoOn(const std::vector<GroupEnd*>& groups) { GroupTurns::GoOn(ReplicatorsOf(groups)); }

}  // namespace marble
