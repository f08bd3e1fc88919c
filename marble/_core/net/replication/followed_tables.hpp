// A client's calls that wait for changes of tables: no thread waits for them, here or anywhere else in the node.
//
// They are given the entries that change their tables as soon as these are committed, as long as all are sure to take effect. What is not, or was
// committed too long ago, they are to ask for in another way, and that ends the call. Each second they are told how far nothing has happened. While the
// group's log is not lent, because it sleeps, say, Python says whether there is anything.
//
// Ownership: a follower is kept by this, and known to its group until it has its answer. Groups outlive all streams.
// Thread safety: `Take` belongs to the thread that reads the stream, `TakeAnswers` to the one that answers; the bell is rung for that.
// Invariant: transactions are given only to who may read all tables. They have the rows of others, and stamps of a session that writes others.
#pragma once

#include <algorithm>
#include <chrono>
#include <map>
#include <memory>
#include <mutex>
#include <utility>
#include <vector>

#include "net/replication/replicator.hpp"

namespace marble {

// What is known of tables that somebody wants to follow.
struct OpenedTables {
  Replicator* group = nullptr;  // null: they are not to be followed here
  uint64_t known_at = 0;        // what is said here was so when this entry had been applied
  std::vector<uint32_t> ids;    // all that entries may call them
  bool plain = false;           // they are one table whose entries its client can read,
  uint64_t altered = 0;         // if they are behind this one, which gave it its columns
  bool reads_all = false;       // Its client may.
};

class FollowedTables {
 public:
  // Python's part.
  using Open = OpenedTables (*)(void* self, uint32_t group, const std::vector<uint32_t>& tables);
  using Answers = std::vector<std::pair<CallAnswer, std::shared_ptr<Buffer>>>;

  FollowedTables(void* self, Open open, Bell* bell) : self_(self), open_(open), called_(bell) {}

  // Begins to follow; or has word of an earlier call: how much of what came was taken, or nothing if it ends.
  void Take(const Call& call, const Buffer& payload) {
    if (call.sequence != 0 || payload.size() < static_cast<int64_t>(sizeof(uint64_t))) return TakeWord(call.sequence, payload);
    std::vector<uint32_t> tables;
    uint64_t since = 0;
    std::memcpy(&since, payload.data(), sizeof(since));
    for (size_t at = sizeof(since); at + sizeof(uint32_t) <= static_cast<size_t>(payload.size()); at += sizeof(uint32_t)) {
      uint32_t table = 0;
      std::memcpy(&table, payload.data() + at, sizeof(table));
      if (table != 0) tables.push_back(table);
    }
    auto follower = std::make_unique<Follower>(Follower{call.number, since, {}, &called_});
    const Place place{call.group, std::move(tables)};
    auto known = tables_.find(place);
    for (const bool anew : {known == tables_.end(), true}) {
      if (anew) {
        if (tables_.size() >= kKnownMax) tables_.clear();
        known = tables_.insert_or_assign(place, open_(self_, place.first, place.second)).first;
      }
      const OpenedTables& opened = known->second;
      if (opened.group == nullptr) break;
      follower->tables = opened.ids;
      const std::lock_guard lock(mutex_);
      if (ended_) return;
      if (const auto former = followers_.find(call.number); former != followers_.end()) Forget(former);
      if (!opened.group->BeginFollowing(follower.get(), opened.known_at)) continue;
      followers_[call.number] = {place, opened.group, opened.plain && since >= opened.altered && call.table != 0, opened.reads_all, std::move(follower)};
      return called_.Call(call.number);
    }
    if (known->second.group == nullptr) tables_.erase(known);
    const std::lock_guard lock(mutex_);
    refused_.push_back(call.number);
    called_.Call(call.number);
  }

  // What can be told now.
  Answers TakeAnswers() {
    Answers answers;
    const std::lock_guard lock(mutex_);
    for (const uint64_t number : std::exchange(refused_, {})) answers.emplace_back(CallAnswer{number, 0, kElsewhere, 0, 0}, nullptr);
    Asked asked;
    const auto now = std::chrono::steady_clock::now();
    const bool beats = now >= told_ + kBeat;
    for (const uint64_t number : called_.Take()) {
      if (const auto found = followers_.find(number); found != followers_.end()) TakeAnswer(found, &asked, &answers);
    }
    if (!beats) return answers;
    told_ = now;
    for (auto next = followers_.begin(); next != followers_.end();) {
      const auto each = next++;
      const Followed& followed = each->second;
      if (!followed.group->Reach(followed.follower.get()) && !Rests(followed, &asked)) {
        Leave(each, &answers);
      } else {
        answers.emplace_back(CallAnswer{each->first, followed.follower->since, kQuiet, 0, 0}, nullptr);
      }
    }
    return answers;
  }
  // Nothing is taken or answered any more.
  void End() {
    const std::lock_guard lock(mutex_);
    ended_ = true;
    for (const auto& [number, followed] : followers_) followed.group->EndFollowing(followed.follower.get());
    followers_.clear();
  }

 private:
  static constexpr size_t kKnownMax = 4096;
  static constexpr auto kBeat = std::chrono::seconds(1);

  using Place = std::pair<uint32_t, std::vector<uint32_t>>;  // a group, and tables in it
  using Asked = std::map<uint32_t, OpenedTables>;

  struct Followed {
    Place place;
    Replicator* group;
    bool plain, reads_all;
    std::unique_ptr<Follower> follower;
    uint64_t given = 0, taken = 0;  // bytes
  };
  using Followers = std::map<uint64_t, Followed>;

  void TakeWord(uint64_t number, const Buffer& payload) {
    const std::lock_guard lock(mutex_);
    const auto found = followers_.find(number);
    if (found == followers_.end()) return;
    if (payload.size() == sizeof(uint64_t)) {
      std::memcpy(&found->second.taken, payload.data(), sizeof(uint64_t));
      return called_.Call(number);
    }
    Forget(found);
  }

  // Whether nothing was applied in its group, which this node leads, since it knows all. `asked`: what was said of groups a moment ago.
  bool Rests(const Followed& followed, Asked* asked) {
    const auto [known, first] = asked->try_emplace(followed.place.first);
    if (first) known->second = open_(self_, followed.place.first, followed.place.second);
    return known->second.group != nullptr && known->second.known_at <= followed.follower->since;
  }
  void Leave(Followers::iterator each, Answers* answers) {
    answers->emplace_back(CallAnswer{each->first, 0, kElsewhere, 0, 0}, nullptr);
    Forget(each);
  }
  void Forget(Followers::iterator each) {
    each->second.group->EndFollowing(each->second.follower.get());
    followers_.erase(each);
  }

  static bool HasTransaction(const Entries& entries) { return std::count(entries.kind, entries.kind + entries.rows, kTransaction) > 0; }

  void TakeAnswer(Followers::iterator each, Asked* asked, Answers* answers) {
    auto& [place, group, plain, reads_all, follower, given, taken] = each->second;
    if (given > taken + kFollowAheadMax) return;  // It is called again when more was taken.
    bool lent = false;
    const auto changes = group->ChangesFor(follower.get(), &lent);
    const bool nothing = lent ? changes.ok() && changes->known && changes->entries == nullptr : Rests(each->second, asked);
    if (nothing) {
      // So its client knows that it waits here.
      if (!std::exchange(follower->told, true)) answers->emplace_back(CallAnswer{each->first, follower->since, kQuiet, 0, 0}, nullptr);
      return;
    }
    if (plain && changes.ok() && changes->known && (reads_all || !HasTransaction(*changes->entries))) {
      if (auto encoded = EncodePayload(*changes->entries->Batch()); encoded.ok()) {
        given += static_cast<uint64_t>((*encoded)->size());
        follower->told = true;
        answers->emplace_back(CallAnswer{each->first, changes->index, kDone, 0, 0}, *std::move(encoded));
        return;
      }
    }
    Leave(each, answers);
  }

  void* const self_;
  const Open open_;
  CalledFollowers called_;
  std::map<Place, OpenedTables> tables_;  // the reader's
  std::mutex mutex_;  // taken before a group's, never after it
  Followers followers_;
  std::vector<uint64_t> refused_;
  bool ended_ = false;
  std::chrono::steady_clock::time_point told_;
};

}  // namespace marble
