// What one client's stream of calls changes beside plain writes and deletes: transactions, conditions, leases. They go into the log as they came, but for former
// columns of their tables.
//
// Ownership: what is known of tables and sessions is this object's, and the group's until `End`. Groups outlive all streams.
// Thread safety: `Take` belongs to the thread that reads the stream, `TakeAnswers` to the one that answers; the bell is rung for that.
// Invariants:
//  1. A change is answered when it is committed only if applying it cannot fail and no repeat of it can be in the log. Any other one is answered when it has
//     been applied.
//  2. What has no answer when a lend ends may take effect, and its client is told so. What met rows that a transaction holds has done nothing. Both are sent
//     again, under the same stamp.
#pragma once

#include <algorithm>
#include <iterator>
#include <map>
#include <memory>
#include <mutex>
#include <tuple>
#include <utility>
#include <vector>

#include "net/replication/write_lines.hpp"

namespace marble {

class CalledChanges {
 public:
  // Python's part: what is known of a table that somebody wants to change. It has a schema if it is plain.
  using Open = OpenedLine (*)(void* self, const PartWrite& asked, uint32_t kind);

  CalledChanges(void* self, Open open, Bell* bell) : self_(self), open_(open), bell_(bell) {}

  // The group whose log has taken `call`; null: others are to look at it.
  Replicator* Take(const Call& call, const std::shared_ptr<Buffer>& payload) {
    const auto kind = static_cast<uint8_t>(call.kind);
    if (kind != call.kind || call.session == 0 || call.sequence == 0 || payload->size() % kPayloadAlignment != 0) return nullptr;
    if (kind == kJoint) return nullptr;
    // First: in its message it may lie at any address.
    auto own = arrow::AllocateBuffer(payload->size());
    if (!own.ok()) return nullptr;
    std::memcpy((*own)->mutable_data(), payload->data(), static_cast<size_t>(payload->size()));
    ProposalData entry{.kind = kind, .table = call.table, .session = call.session, .sequence = call.sequence, .payload = *std::move(own)};
    std::vector<ChangePart> parts;
    if (kind == kLease) {
      parts.push_back({kLease, kLeases, nullptr});
    } else if (!PartsOf(kind, call.table, entry.payload).Value(&parts).ok()) {
      return nullptr;
    }
    bool early = call.begins == 1 && kind != kLease;
    uint64_t known_at = UINT64_MAX;
    LastWrites::Slots slots;
    for (const ChangePart& part : parts) {
      const ClientTable* table = Find({call.group, part.table, call.session, call.kind});
      if (table == nullptr || payload->size() > table->entry_bytes_max) return nullptr;
      if (table->table.former != nullptr) return TakeCarried(call, entry.payload);
      known_at = std::min(known_at, table->known_at);
      if (!part.is_condition()) std::ranges::copy(LastWrites::OfTable(part.table), std::back_inserter(slots));
      early = early && IsCertain(part, table->table);
    }
    UnderWay* under = under_.at({call.group, call.session}).get();
    const auto taken = under->group->TakeChange(&under->client, call.number, known_at, std::move(entry), early, std::move(slots));
    // What is known of the group may be old.
    if (taken != Replicator::Taken::kYes) std::erase_if(tables_, [&call](const auto& each) { return std::get<0>(each.first) == call.group; });
    return taken == Replicator::Taken::kNo ? nullptr : under->group;
  }

  // What can be told now. Returns whether anything is owed after that.
  bool TakeAnswers(std::string* message) {
    std::vector<UnderWay*> all;
    {
      const std::lock_guard lock(mutex_);
      for (const auto& [place, under] : under_) all.push_back(under.get());
    }
    bool owes = false;
    for (UnderWay* under : all) {
      const std::lock_guard lock(under->group->mutex_);
      owes |= under->group->TakeOutcomes(&under->client, message);
    }
    return owes;
  }
  // Nothing is taken or answered any more.
  void End() {
    const std::lock_guard lock(mutex_);
    ended_ = true;
    for (const auto& [place, under] : under_) under->group->Leave(&under->client);
  }

 private:
  static constexpr size_t kKnownMax = 4096;

  // What a session has under way in a group.
  struct UnderWay {
    Replicator* group;
    ClientStream client;
  };
  using Place = std::tuple<uint32_t, uint32_t, uint64_t, uint32_t>;  // group, table, session, and the kind of what changes it

  Replicator* TakeCarried(const Call& call, const std::shared_ptr<Buffer>& payload) {
    const auto carried = CarriedParts(static_cast<uint8_t>(call.kind), payload, [&](uint32_t id) {
      const ClientTable* found = Find({call.group, id, call.session, call.kind});
      return found == nullptr ? nullptr : &found->table;
    });
    return carried.ok() ? Take(call, *carried) : nullptr;
  }

  // Until the next call of this. Null: it is not to be changed here.
  const ClientTable* Find(const Place& place) {
    if (const auto found = tables_.find(place); found != tables_.end()) return &found->second;
    const auto [group, table, session, kind] = place;
    const OpenedLine opened = open_(self_, PartWrite{0, session, 0, group, table, 0, 0}, kind);
    if (opened.group == nullptr) return nullptr;
    const std::lock_guard lock(mutex_);
    if (ended_) return nullptr;  // Its group would know it for good.
    if (tables_.size() >= kKnownMax) tables_.clear();
    auto& under = under_[{group, session}];
    const bool begins = under == nullptr;
    if (begins) under = std::make_unique<UnderWay>(opened.group);
    ClientStream& client = under->client;
    const std::lock_guard held(opened.group->mutex_);
    if (begins) opened.group->clients_.push_back(&client);
    client.bell = bell_;
    client.term = opened.table.term;
    client.sequence = std::max(client.sequence, opened.table.sequence);
    client.last_us = opened.used_us;  // Another leader may have discarded the entries that used it later.
    return &(tables_[place] = opened.table);
  }

  void* const self_;
  const Open open_;
  Bell* const bell_;
  std::map<Place, ClientTable> tables_;  // the reader's
  std::mutex mutex_;                     // taken before a group's, never after it
  std::map<std::pair<uint32_t, uint64_t>, std::unique_ptr<UnderWay>> under_;  // by group and session; only the reader adds
  bool ended_ = false;
};

}  // namespace marble
