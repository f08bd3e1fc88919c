// Replication without Python's lock, while the core of a group lends the end of its log: the threads, streams and files around fast_path.hpp.
//
// Whoever has something to do does it, on its own thread: the engine, which takes proposals in; one thread for each peer, which hears its
// answers; and the handlers of Flight's server, which take in what a leader sends.
//
// Ownership: a stream to a peer is kept as long as that peer is sent entries on it; the segment writer for good.
// Thread safety: all of it. The engine holds the state (`Hold`) while it looks at it, or changes it, and while its core decides on it; nobody
// holds it while waiting for the disk, the network or Python's lock.
// Invariants:
//  1. Nothing is taken in, sent or answered for a lend that has ended: `lend_` tells.
//  2. An append is answered when its entries are on the disk here, and not before.
//  3. The engine is told of news once, and again only after it has looked (`Take`).
//  4. What is answered before it is applied takes effect: else the node stops (`TakeCertain`).
#pragma once

#include <Python.h>

#include <atomic>
#include <chrono>
#include <condition_variable>
#include <ctime>
#include <map>
#include <memory>
#include <mutex>
#include <optional>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include "net/replication/client_writes.hpp"
#include "net/replication/peer_streams.hpp"
#include "raft/frame_appender.hpp"
#include "raft/fast_path.hpp"

namespace marble {

inline std::shared_ptr<StreamWriter> MetadataWriterOf(const std::shared_ptr<arrow::ipc::RecordBatchWriter>& writer) {
  return std::static_pointer_cast<StreamWriter>(writer);
}

// What Python is asked for; each may take Python's lock. `self` is whoever answers.
struct Callbacks {
  void* self;
  void (*news)(void* self);                             // the engine is to look
  bool (*roll)(void* self, uint64_t full);              // a segment behind that one is needed; false: there is none
  void (*failed)(void* self, const char* what);         // the disk: this node must stop
};

struct Report {
  bool lent = false;
  std::vector<EntryRun> runs;
  uint64_t persisted = 0, commit = 0;
  std::vector<std::pair<uint64_t, uint64_t>> matches;
  std::vector<uint64_t> lost;  // peers whose streams broke, or that gave none
  bool heard = false;
  bool unwritten = false;  // somebody is to call `Sync`
};

// What happened since the last look.
struct Counts {
  std::vector<Answered> answered;
  std::vector<std::pair<double, int64_t>> confirmed;            // after so many seconds, so many reads
  std::map<uint64_t, std::pair<uint64_t, uint64_t>> messages;  // sent to each node, and received
};

class Replicator final : public GroupEnd {
  friend class GroupTurns;
  friend class OwnWriters;
  friend class WriteLines;
  friend class CalledChanges;
  friend class TableWrites;

 public:
  // `streams`: those to peers, of which this uses `lane`; null: there are none.
  Replicator(uint32_t group, uint32_t node, PeerStreams* streams, uint32_t lane, std::shared_ptr<FrameAppender> segment, Callbacks callbacks)
      : group_(group), node_(node), streams_(streams), lane_(lane), segment_(std::move(segment)), callbacks_(callbacks) {
    if (streams_ != nullptr) streams_->Add(group, this);
  }

  // -- the engine, which holds the state from `Hold` to `Release` --------------------------------------------------------

  void Hold() { mutex_.lock(); }
  bool TryHold() { return mutex_.try_lock(); }
  void Release() {
    const bool waited = !local_.empty();
    mutex_.unlock();
    changed_.notify_all();
    if (waited) local_changed_.notify_all();
  }

  void Lead(uint64_t term, uint64_t last, uint64_t commit, int voters, int64_t message_bytes_max) {
    ++lend_;
    follows_ = 0;
    follower_.reset();
    other_ = held_ = last;
    awaited_.clear();
    certain_.clear();
    leader_.emplace(group_, term, last, commit, voters, message_bytes_max, last_question_);
  }
  void Follow(uint64_t leader, uint64_t term, uint64_t last, uint64_t last_term, uint64_t commit) {
    ++lend_;
    leader_.reset();
    follower_.emplace(group_, leader, term, last, last_term, commit, last_question_);
    heard_ = false;
    follows_ = term;
  }
  // Takes nothing in any more. Returns the last entry that the disk was given: its write may be under way yet.
  uint64_t Stop() {
    ++lend_;
    follows_ = 0;
    const FastPathLog* log = Log();
    const uint64_t given = log == nullptr ? 0 : log->given();
    if (leader_) {
      for (LocalWrite* write : local_) Leave(write);
      leader_->questions.GiveUp();
      TellReaders();  // Followers among them hear of it with the next word of a voter.
    }
    if (const Questions* questions = Asking()) last_question_ = questions->last();
    leader_.reset();
    follower_.reset();
    for (auto& [node, way] : ways_) way.stream.reset();  // One that has ended keeps its socket.
    TellReaders();
    while (!unapplied_.empty()) EndChange(unapplied_.begin(), {0, 0, kFailed, 0, 0}, EncodeUnknown(1));
    owed_.clear();
    for (ClientStream* client : clients_) {
      // Their clients ask again, under the same stamps.
      client->lost |= !client->owed.empty();
      client->Tell();
    }
    return given;
  }
  // Writes of this process whose callers will ask the core what has become of them: an entry once for each.
  std::vector<uint64_t> TakeLeft() { return std::exchange(left_, {}); }
  // The node stops: clients' writes that are under way have no answer here.
  void EndClients() {
    const std::lock_guard lock(mutex_);
    accepts_ = false;
    for (ClientStream* client : clients_) {
      client->lost = true;
      client->Tell();
    }
  }
  // Whether clients' writes may be taken without Python for now, and what time it is for them.
  // `read_at_us` is what `SteadyUs` said when `time_us` was read.
  void Accept(bool accepts, uint64_t time_us, int64_t read_at_us = SteadyUs()) {
    accepts_ = accepts;
    // Sessions may have to make room meanwhile, which no kind of entry tells: clients are to look at theirs anew.
    if (!accepts && leader_) held_ = leader_->last();
    ahead_us_ = static_cast<int64_t>(time_us) - read_at_us;
  }
  // Also counts the time that the machine is suspended: a group that sleeps is not told the time when that ends.
  static int64_t SteadyUs() {
    timespec now;
#ifdef CLOCK_BOOTTIME
    clock_gettime(CLOCK_BOOTTIME, &now);
#else
    clock_gettime(CLOCK_MONOTONIC, &now);
#endif
    return int64_t{now.tv_sec} * 1'000'000 + now.tv_nsec / 1000;
  }
  // Whether the group sleeps. Then no tick looks, so the engine is to hear of the next entry; and of thousands of groups none may keep any.
  void Rest(bool asleep) {
    asleep_ = asleep;
    if (!asleep) return;
    is_read_ = false;
    if (leader_) leader_->last_writes = {};
    if (follower_) follower_->log.Forget(follower_->log.last() + 1);
  }
  uint64_t Append(const std::vector<const ProposalData*>& entries, uint64_t time_us) {
    const uint64_t first = leader_->last() + 1;
    for (const ProposalData* entry : entries) {
      const uint64_t index = leader_->Append(*entry, time_us);
      if (ChangesTables(entry->kind)) other_ = index;
      if (entry->kind == kJoint) held_ = index;
      awaited_.push_back(index);
    }
    return first;
  }
  bool AddPeer(uint64_t node, bool votes, uint64_t match) {
    auto stream = streams_ == nullptr ? nullptr : streams_->To(node, lane_);
    if (stream == nullptr) return false;
    ways_[node].stream = std::move(stream);
    leader_->AddPeer(node, votes, match);
    return true;
  }
  void DropPeer(uint64_t node) { leader_->DropPeer(node); }
  void Matched(uint64_t node, bool votes, uint64_t index) {
    leader_->Matched(node, votes, index);
    Advance();
  }
  Status Take(Report* report) {
    told_ = false;
    report->unwritten = std::exchange(unwritten_, false);
    report->lent = leader_.has_value() || follower_.has_value();
    if (leader_) {
      ARROW_RETURN_NOT_OK(leader_->Cut());
      Advance();
      report->commit = leader_->commit();
      while (!awaited_.empty() && awaited_.front() <= Applicable()) awaited_.pop_front();
      report->lost = leader_->TakeSlow();
      for (const auto& peer : leader_->peers()) {
        report->matches.emplace_back(peer.node, peer.match);
        if (peer.in_step && ways_[peer.node].stream->broken()) report->lost.push_back(peer.node);
      }
    }
    if (follower_) {
      report->commit = follower_->commit();
      report->heard = std::exchange(heard_, false);
    }
    if (FastPathLog* log = Log()) {
      ARROW_ASSIGN_OR_RAISE(report->runs, log->TakeNew());
      report->persisted = log->persisted();
    }
    return Status::OK();
  }

  // Which of the entries from `first` to `last` came as calls that are answered when they have been applied.
  std::vector<uint64_t> Unapplied(uint64_t first, uint64_t last) {
    const std::lock_guard lock(mutex_);
    std::vector<uint64_t> indexes;
    for (auto each = unapplied_.lower_bound(first); each != unapplied_.end() && each->first <= last; ++each) indexes.push_back(each->first);
    return indexes;
  }
  // Which of them are answered without that. Those before are forgotten.
  std::vector<uint64_t> TakeCertain(uint64_t first, uint64_t last) {
    const std::lock_guard lock(mutex_);
    std::vector<uint64_t> indexes;
    for (; !certain_.empty() && certain_.front() <= last; certain_.pop_front()) {
      if (certain_.front() >= first) indexes.push_back(certain_.front());
    }
    return indexes;
  }
  // What one that came as a call gave; `why`: if it failed.
  struct Outcome {
    uint64_t index = 0;
    CallAnswer answer;
    std::string why;
  };
  // These have been. All at once, so that a client gets them in one message.
  void Applied(const std::vector<Outcome>& outcomes) {
    const Bell::Later later;
    const std::lock_guard lock(mutex_);
    std::vector<ClientStream*> told;
    for (const auto& [index, answer, why] : outcomes) {
      const auto found = unapplied_.find(index);
      if (found == unapplied_.end()) continue;
      if (told.empty() || told.back() != found->second.client) told.push_back(found->second.client);
      if (!found->second.in_line) Count(found->second.since, 1, found->second.bytes);
      EndChange(found, answer, why);
    }
    for (ClientStream* client : told) client->Tell();
  }

  // Whether the leader was heard since this was last asked. Needs no holding.
  bool TakeHeard() { return heard_lately_.exchange(false); }

  // Any thread, also one that holds the state.
  Counts TakeCounts() {
    const std::lock_guard lock(counts_mutex_);
    return std::exchange(counts_, {});
  }

  // Whether any stream is open, to a peer or from one. Needs no holding.
  bool Reaches() const { return streams_ != nullptr && streams_->Reaches(); }

  // -- any thread, without holding the state ----------------------------------------------------------------------------

  // Sends the peers what they lack.
  void Send() {
    std::unique_lock lock(mutex_);
    if (!leader_) return;
    if (const Status status = leader_->Cut(); !status.ok()) return Fail(&lock, status);
    for (auto& [node, way] : ways_) SendTo(&lock, node, &way);
  }
  // The same of what this process has appended. True: another thread syncs it meanwhile; else `Sync` is to follow.
  bool SendOwn() {
    const bool beside = HasOtherVoters() && streams_->syncs.Ask(this);
    Send();
    return beside;
  }

  // Writes what waits for the disk, unless somebody is at it, who goes on then. Returns whether the engine is to look.
  bool Sync() { return SyncFor(nullptr); }

  bool TakeAnswer(uint64_t sender, const WireMessage& message) override {
    const Bell::Later later;
    const std::lock_guard lock(mutex_);
    if (!leader_ || leader_->term() != message.term || !leader_->Answered(sender, message.log_index, message.context != 0)) return false;
    CountMessages(sender, 0, 1);
    news_ |= Advance();
    return true;
  }
  void Lost(uint64_t node, const PeerStream& stream) override {
    std::unique_lock lock(mutex_);
    if (leader_ && streams_->To(node, kQuestionLane) == nullptr) {
      const bool decided = leader_->LoseWord(node), alone = !CanAsk();
      if (alone) leader_->questions.GiveUp();
      if (decided || alone) TellReaders();
    }
    if (follower_ && follower_->questions.is_open() && !CanAsk()) {
      follower_->questions.GiveUp();
      TellReaders();
    }
    const auto uses = [&](const auto& way) { return way.second.stream.get() == &stream; };
    const bool used = leader_ && std::any_of(ways_.begin(), ways_.end(), uses);
    lock.unlock();
    Ask();
    if (used) News();
  }

  // -- reads, which anybody may answer from what is applied here -----------------------------------------------------------

  // To be answered from a state that has applied `index`, once that is confirmed.
  struct Read {
    uint64_t lend = 0, question = 0, index = 0;
    std::chrono::steady_clock::time_point came;
  };
  enum class ReadState { kWaits, kConfirmed, kLost };

  // False: others are to answer it. Else `bell` is rung when it waits no more, unless it never did, or `EndReads` comes before.
  bool BeginRead(Bell* bell, Read* read) {
    const std::lock_guard lock(mutex_);
    if (!leader_ || !AddRead(bell, read)) return false;
    answered_ = std::max<uint64_t>(answered_, read->index);
    return true;
  }
  // The entry that must be applied for a read with these slots to find all up to entry `index`.
  uint64_t LastWrite(uint64_t index, const LastWrites::Slots& slots) {
    is_read_ = true;
    const std::lock_guard lock(mutex_);
    return leader_ ? leader_->last_writes.Before(index, slots) : index;
  }
  // Sends the questions that may go now, and the replies to those of followers.
  void Ask() {
    Outbox questions;
    AskWith(&questions);
    questions.Send();
  }
  // The same, but the questions go with those of other groups.
  void AskWith(Outbox* questions) {
    std::vector<Reply> replies;
    {
      const std::lock_guard lock(mutex_);
      if (streams_ == nullptr) return;
      replies.swap(replies_);
      const auto ask = [&](uint64_t node, uint64_t term, auto next) {
        auto stream = streams_->To(node, kQuestionLane);
        const uint64_t question = stream == nullptr ? 0 : next();
        if (question == 0) return;
        auto packet = EncodePacket(RouteTo(node), {group_, kConfirm, 0, 0, term, 0, 0, 0, 0, question}, nullptr);
        if (packet.ok()) questions->Add(std::move(stream), {*std::move(packet), nullptr});
      };
      if (follower_) ask(follower_->leader(), follower_->term(), [&] { return follower_->NextQuestion(); });
      for (size_t i = 0; leader_ && i < leader_->peers().size(); ++i) {
        const uint64_t node = leader_->peers()[i].node;
        ask(node, leader_->term(), [&] { return leader_->NextQuestion(node); });
      }
    }
    for (const auto& [node, back, word] : replies) {
      const auto packet = EncodePacket(RouteTo(node), word, nullptr);
      if (packet.ok()) back->Write(*packet);
    }
  }
  ReadState StateOf(const Read& read) {
    const std::lock_guard lock(mutex_);
    return StateLocked(read);
  }
  // It has waited for too long: a voter may hang whose word would decide. The next reads ask the others anew.
  void GiveUp(const Read& read) {
    const std::lock_guard lock(mutex_);
    if (StateLocked(read) != ReadState::kWaits) return;
    Asking()->GiveUp();
    TellReaders();
  }
  void EndReads(const Bell* bell) {
    const std::lock_guard lock(mutex_);
    std::erase_if(readers_, [bell](const Reader& each) { return each.bell == bell; });
  }
  // `read` is confirmed.
  void CountRead(const Read& read) {
    const double seconds = std::chrono::duration<double>(std::chrono::steady_clock::now() - read.came).count();
    const std::lock_guard lock(counts_mutex_);
    if (counts_.confirmed.size() < kCountsMax) counts_.confirmed.emplace_back(seconds, 0);
    ++counts_.confirmed.back().second;
  }
  // As `BeginRead`, for a caller of this process, at a follower too. `AwaitRead` follows.
  std::optional<Read> BeginOwnRead(Bell* bell) {
    const std::lock_guard lock(mutex_);
    Read read;
    return AddRead(bell, &read) ? std::optional(read) : std::nullopt;
  }
  // The entry that it must see applied. 0: others are to ask.
  uint64_t AwaitRead(Bell* bell, const Read& read, std::chrono::milliseconds patience) {
    while (StateOf(read) == ReadState::kWaits) {
      const auto left = std::chrono::ceil<std::chrono::milliseconds>(read.came + patience - std::chrono::steady_clock::now());
      if (left.count() <= 0 || !bell->WaitFor(left)) GiveUp(read);
    }
    EndReads(bell);
    const std::lock_guard lock(mutex_);
    if (StateLocked(read) != ReadState::kConfirmed) return 0;
    CountRead(read);
    return follower_ ? follower_->read_index() : read.index;
  }
  void TakeWord(uint64_t node, const WireMessage& message) override {
    {
      const Bell::Later later;
      const std::lock_guard lock(mutex_);
      const bool yes = (message.flags & kReject) == 0;
      const bool leads = leader_ && leader_->term() == message.term, follows = follower_ && follower_->term() == message.term;
      if (leads && leader_->TakeWord(node, message.context, yes)) TellReaders();
      if (follows && follower_->TakeWord(node, message.context, yes ? message.commit : 0)) TellReaders();
    }
    Ask();
  }
  bool TakeQuestion(uint64_t node, const WireMessage& message, const std::shared_ptr<AnswerStream>& back) override {
    {
      const std::lock_guard lock(mutex_);
      if (!leader_ || leader_->term() != message.term) return false;
      asked_on_[node] = back;
      const bool decided = leader_->AddAsker(node, message.context), alone = !CanAsk();
      if (alone) leader_->questions.GiveUp();
      if (decided || alone) {
        TellReaders();
      } else {
        TakeReplies();
      }
    }
    Ask();
    return true;
  }
  bool Follows(uint64_t term) const override { return follows_ == term; }

  // `by` more wait for whatever is committed next, so the engine is to hear of it at once; -1: one waits no longer.
  void Watch(int by) {
    watching_ += by;
    watched_us_ = SteadyUs();
  }

  // Up to where clients were told of entries that may not have been applied here: by answers to writes and reads. They may come back
  // with such an index, and a sole voter asks nobody what is committed.
  uint64_t answered() const { return answered_; }

  // Whether the leader is to tell this node of what is committed even when it has no entries to send. Who watches does so again and again, so
  // this outlasts the moments between.
  bool Watches() const override { return watching_ > 0 || SteadyUs() < watched_us_ + kWatchedUs; }

  // False: it does not follow on what is here, or nothing is lent.
  bool Begin(uint64_t sender, const WireMessage& message, const EntriesRef& rows, uint64_t* lend) override {
    std::unique_lock lock(mutex_);
    const auto follows = [&] {
      return follower_ && follower_->Follows(sender, message.term, message.log_index, message.log_term);
    };
    if (!follows()) {
      const auto until = std::chrono::steady_clock::now() + kGapWait;
      while (!follows() && (!follower_ || follower_->MayFollow(sender, message.term, message.log_index))) {
        if (changed_.wait_until(lock, until) == std::cv_status::timeout) break;
      }
      if (!follows()) return false;
    }
    *lend = lend_;
    const uint64_t end = message.log_index + 1 + static_cast<uint64_t>(rows->rows);
    follower_->Append({message.log_index + 1, end, rows->payload_bytes(), rows});
    heard_ = heard_lately_ = true;
    CountMessages(sender, 1, 1);
    return true;
  }
  bool Finish(const WireMessage& message, int64_t rows, uint64_t lend) override {
    const uint64_t last = message.log_index + static_cast<uint64_t>(rows);
    std::unique_lock lock(mutex_);
    // Another thread may be at the disk with them.
    changed_.wait(lock, [&] { return lend != lend_ || follower_->log.persisted() >= last; });
    if (lend != lend_) return false;
    Commit(&lock, message.commit);
    return true;
  }

  // Takes in what a leader says without entries: up to where all is committed. False: what is here does not end as its log does.
  bool TakeCommit(uint64_t sender, const WireMessage& message) override {
    std::unique_lock lock(mutex_);
    const bool follows = message.context != 0 && follower_ &&
                         follower_->Follows(sender, message.term, message.log_index, message.log_term);
    if (!follows) return false;
    heard_ = heard_lately_ = true;
    CountMessages(sender, 0, 1);
    Commit(&lock, message.commit);
    return true;
  }

 private:
  // Makes `changes` one entry for callers of this process, of whom each has one of the `writes`, and ends it by `AwaitHere` or `EndHere`. The tables
  // are as they were when entry `known_at` had been applied. False: others are to take it.
  bool AppendHere(std::vector<PlainChange> changes, int64_t entry_bytes_max, uint64_t known_at, std::span<LocalWrite* const> writes) {
    ProposalData entry;
    if (!ProposalOf(&changes, entry_bytes_max, &entry)) return false;
    const bool certain = std::ranges::all_of(changes, [](const PlainChange& each) { return each.table->IsCertain(*each.rows); });
    LastWrites::Slots slots;
    for (const auto& [table, rows] : changes) {
      const auto more = SlotsOf(*table, rows);
      slots.insert(slots.end(), more.begin(), more.end());
      if (!more.empty()) continue;
      slots.clear();  // Some of them would let a read pass the rest.
      break;
    }
    const int64_t bytes = entry.size() / std::ssize(writes);
    SetChecksum(&entry);
    const std::lock_guard lock(mutex_);
    if (!leader_ || !accepts_ || std::max(other_, held_) > known_at || leader_->last() >= leader_->log.told() + kUnappliedMax) return false;
    const uint64_t index = certain ? AppendCertain(std::move(entry), NowUs(), slots) : AppendAwaited(std::move(entry), NowUs(), slots);
    for (LocalWrite* write : writes) {
      *write = {.index = index, .term = leader_->term(), .certain = certain, .bytes = bytes};
      if (!certain) left_.push_back(index);
      local_.push_back(write);
    }
    return true;
  }
  // Waits until `write` is committed, at most `until` then. `beside`: another thread syncs it.
  void AwaitHere(LocalWrite* write, bool beside, std::chrono::steady_clock::time_point came, std::chrono::steady_clock::time_point until) {
    bool news = !beside && SyncFor(write);
    std::unique_lock lock(mutex_);
    while (write->state == LocalWrite::State::kUnderWay && !full_ && std::chrono::steady_clock::now() < until) {
      if (beside || writing_ || !HasUnwritten()) {
        local_changed_.wait_until(lock, until);
        continue;
      }
      // Whoever was at the disk has what he wanted.
      lock.unlock();
      news |= SyncFor(write);
      lock.lock();
    }
    if (write->state == LocalWrite::State::kUnderWay) {
      Leave(write);
      // Whoever was at the disk may have left the rest to this thread.
      unwritten_ |= HasUnwritten();
      news = true;
    }
    Conclude(write, came);
    lock.unlock();
    if (news) News();
  }
  // The same without a wait. False: it is under way.
  bool EndHere(LocalWrite* write, std::chrono::steady_clock::time_point came) {
    const std::lock_guard lock(mutex_);
    if (write->state == LocalWrite::State::kUnderWay) return false;
    Conclude(write, came);
    return true;
  }
  // Counts `write`, and lets go of it.
  void Conclude(LocalWrite* write, std::chrono::steady_clock::time_point came) {
    if (write->answered()) answered_ = std::max<uint64_t>(answered_, write->index);
    if (write->state == LocalWrite::State::kCommitted) Count(came, 1, write->bytes);
    local_.erase(std::find(local_.begin(), local_.end(), write));
  }
  bool HasOtherVoters() {
    const std::lock_guard lock(mutex_);
    return streams_ != nullptr && leader_ && leader_->voters() > 1;
  }

  // Commits what a majority has, and lets clients know. Returns whether the engine is to look.
  bool Advance() {
    if (!leader_->Advance()) return false;
    for (LocalWrite* write : local_) {
      if (write->state != LocalWrite::State::kUnderWay || write->index > leader_->commit()) continue;
      write->state = LocalWrite::State::kCommitted;
      local_changed_.notify_all();
    }
    for (const ClientStream* told = nullptr; !owed_.empty() && owed_.front().first <= leader_->commit(); owed_.pop_front()) {
      ClientStream* client = owed_.front().second;
      if (std::exchange(told, client) != client) client->Tell();
    }
    return HasNews();
  }
  // Up to where entries may be applied here: they are committed, and on this disk, which may come later.
  uint64_t Applicable() const { return std::min(leader_->commit(), leader_->log.persisted()); }
  bool HasNews() const {
    // The core wakes by them, or sends them.
    if ((asleep_ || !leader_->commits()) && leader_->log.told() < leader_->log.last()) return true;
    return watching_ > 0 || (!awaited_.empty() && awaited_.front() <= Applicable()) ||
           leader_->commit() >= leader_->log.told() + kUntoldMax || leader_->log.bytes() >= kUntoldBytesMax;
  }

  // These writes, which came since then, are answered now. Nobody may look for long: then they count together.
  void Count(std::chrono::steady_clock::time_point came, int64_t writes, int64_t bytes) {
    const double seconds = std::chrono::duration<double>(std::chrono::steady_clock::now() - came).count();
    const std::lock_guard lock(counts_mutex_);
    if (counts_.answered.size() < kCountsMax) {
      counts_.answered.push_back({seconds, writes, bytes});
    } else {
      counts_.answered.back().writes += writes;
      counts_.answered.back().bytes += bytes;
    }
  }

  void CountMessages(uint64_t node, uint64_t sent, uint64_t received) {
    const std::lock_guard lock(counts_mutex_);
    auto& messages = counts_.messages[node];
    messages.first += sent;
    messages.second += received;
  }

  struct Reply {
    uint64_t node;
    std::shared_ptr<AnswerStream> back;
    WireMessage word;
  };

  // Somebody who waits for a read.
  struct Reader {
    Bell* bell;
    Read read;
  };

  // Wakes only those whose reads are decided: thousands of clients may be connected.
  void TellReaders() {
    std::erase_if(readers_, [this](const Reader& each) {
      const bool decided = StateLocked(each.read) != ReadState::kWaits;
      if (decided) each.bell->Ring();
      return decided;
    });
    if (leader_) TakeReplies();
  }
  // `Ask` sends them.
  void TakeReplies() {
    for (const auto& [node, question, read_index] : leader_->TakeReplies()) {
      replies_.push_back({node, asked_on_[node], WordOn(group_, leader_->term(), question, read_index > 0, read_index)});
    }
  }
  Questions* Asking() { return leader_ ? &leader_->questions : follower_ ? &follower_->questions : nullptr; }
  bool AddRead(Bell* bell, Read* read) {
    if (Asking() == nullptr || !CanAsk()) return false;
    const uint64_t question = leader_ ? leader_->AddRead() : follower_->questions.AddRead();
    *read = {lend_, question, leader_ ? leader_->commit() : 0, std::chrono::steady_clock::now()};
    const bool known = !readers_.empty() && readers_.back().bell == bell && readers_.back().read.question == question;
    if (!known && StateLocked(*read) == ReadState::kWaits) readers_.push_back({bell, *read});
    return true;
  }
  ReadState StateLocked(const Read& read) {
    if (lend_ != read.lend || Asking()->gave_up(read.question)) return ReadState::kLost;
    return Asking()->confirms(read.question) ? ReadState::kConfirmed : ReadState::kWaits;
  }
  // Whether a majority can be asked for reads; at a follower, its leader.
  bool CanAsk() const {
    if (follower_) return streams_ != nullptr && streams_->To(follower_->leader(), kQuestionLane) != nullptr;
    int reached = 1;
    for (const auto& peer : leader_->peers()) {
      reached += peer.votes && streams_ != nullptr && streams_->To(peer.node, kQuestionLane) != nullptr;
    }
    return 2 * reached > leader_->voters();
  }

  // The core is to say what becomes of `write`, unless that is known.
  void Leave(LocalWrite* write) {
    if (write->state != LocalWrite::State::kUnderWay) return;
    const bool committed = write->index <= leader_->commit();
    write->state = committed ? LocalWrite::State::kCommitted : LocalWrite::State::kLeft;
    if (!committed && write->certain) left_.push_back(write->index);
  }

  // Whether a write of this stream can be answered as soon as it is committed, because applying it will do what it says:
  // - the table is as it was looked at: no entry since then changes tables, holds rows of them for a transaction, or ends sessions;
  // - the session is there, since it was used a short while ago, in time and in entries, and is not full (`accepts_`);
  // - it is no repeat: no write of that session in the log has its number, or a later one.
  bool MayTake(const ClientTable& table, const ClientStream& client, uint64_t session, uint64_t sequence, uint64_t now_us) {
    if (session != table.session || !Accepts(client, table.known_at) || held_ > table.known_at) return false;
    return leader_->stamps.IsNext(session, sequence, client.sequence) && leader_->stamps.Lasts(client.last_us, now_us);
  }
  // Whether what this client sends goes into the log as it comes, if it knows tables as they were when entry `known_at` had been applied.
  bool Accepts(const ClientStream& client, uint64_t known_at) const {
    return leader_ && accepts_ && leader_->term() == client.term && other_ <= known_at && leader_->last() < leader_->log.told() + kUnappliedMax;
  }

  // How a peer in step is sent entries.
  struct Way {
    std::shared_ptr<PeerStream> stream;
    bool sending = false;
  };

  static constexpr size_t kAcksMax = 256;  // in one message
  static constexpr size_t kCountsMax = 16384;
  // How long an append waits for one before it that comes another way.
  static constexpr auto kGapWait = std::chrono::milliseconds(20);
  // Entries that a follower lets gather before its engine is to apply them; a tick looks in any case.
  static constexpr uint64_t kUntoldMax = 256;
  static constexpr int64_t kUntoldBytesMax = 4 << 20;
  // More than these that the core has not heard of are a sign that the engine hangs.
  static constexpr uint64_t kUnappliedMax = 8192;
  static constexpr int64_t kWatchedUs = 1'000'000;

  // The time of the log, as the engine last told it: no clock of this node's alone.
  uint64_t NowUs() const { return static_cast<uint64_t>(std::max<int64_t>(0, SteadyUs() + ahead_us_)); }

  // Takes in what is answered when it is committed.
  uint64_t AppendCertain(ProposalData entry, uint64_t now_us, const LastWrites::Slots& slots) {
    return certain_.emplace_back(leader_->Append(std::move(entry), now_us, /*certain=*/true, slots));
  }
  // Takes in what is answered when it has been applied.
  uint64_t AppendAwaited(ProposalData entry, uint64_t now_us, const LastWrites::Slots& slots) {
    return awaited_.emplace_back(leader_->Append(std::move(entry), now_us, /*certain=*/false, slots));
  }
  // None while nobody asks for them.
  LastWrites::Slots SlotsOf(const PlainTable& table, std::shared_ptr<RecordBatch> rows) const {
    if (!is_read_) return {};
    const auto aligned = AlignedBatch(std::move(rows));
    return aligned.ok() ? LastWrites::OfWrite(table, **aligned) : LastWrites::Slots{};
  }

  // `waits`: until the client is owed less, if that is too much.
  bool TakeRows(const ClientTable& table, ClientStream* client, uint64_t session, uint64_t sequence, std::shared_ptr<RecordBatch> rows, bool waits) {
    ProposalData entry;
    if (!Carried(table.table, std::move(rows)).Value(&rows).ok() || !ProposalOf(table.table, table.entry_bytes_max, rows, &entry)) return false;
    const auto slots = SlotsOf(table.table, rows);
    entry.session = session;
    entry.sequence = sequence;
    const auto came = std::chrono::steady_clock::now();
    SetChecksum(&entry);
    const int64_t bytes = entry.size();
    std::unique_lock lock(mutex_);
    if (waits) client->changed.wait(lock, [&] { return client->lost || !client->full(bytes); });
    const uint64_t now_us = NowUs();
    if (client->lost || client->full(bytes) || !MayTake(table, *client, session, sequence, now_us)) return false;
    client->sequence = sequence;
    client->last_us = std::max(client->last_us, now_us);
    client->taken_bytes = bytes;
    const bool certain = table.table.IsCertain(*rows);
    const uint64_t index = certain ? AppendCertain(std::move(entry), now_us, slots)
                                   : AppendUnanswered(std::move(entry), now_us, slots, {client, 0, bytes, came, /*in_line=*/true});
    Owe(client, {index, rows->num_rows(), bytes, came, 0, certain});
    return true;
  }
  // `client` is to be told of this in its turn.
  void Owe(ClientStream* client, const ClientStream::Owed& write) {
    client->bytes += write.bytes;
    client->owed.push_back(write);
    if (write.certain) owed_.emplace_back(write.index, client);
  }
  // A change that came as a call, and is answered when it has been applied.
  struct Unanswered {
    ClientStream* client;
    uint64_t number;
    int64_t bytes;
    std::chrono::steady_clock::time_point since;
    bool in_line = false;  // It is also owed, and has no answer of its own.
  };
  uint64_t AppendUnanswered(ProposalData entry, uint64_t now_us, const LastWrites::Slots& slots, const Unanswered& change) {
    const uint64_t index = AppendAwaited(std::move(entry), now_us, slots);
    ++change.client->unapplied;
    unapplied_[index] = change;
    return index;
  }

  // Whether a change was taken in; and, if it was, whether somebody may hold rows since its tables were looked at, or hold them no longer.
  enum class Taken { kNo, kYes, kHeldSince };

  // Takes in a change that came as call `number`. `early`: applying it cannot fail, and it comes for the first time. Then it is answered when it is
  // committed, if its session keeps what it gives: that is used, and later numbers have not made it forget this one.
  Taken TakeChange(ClientStream* client, uint64_t number, uint64_t known_at, ProposalData entry, bool early, LastWrites::Slots slots) {
    if (!is_read_) slots.clear();
    SetChecksum(&entry);
    const auto came = std::chrono::steady_clock::now();
    const int64_t bytes = entry.size();
    const std::lock_guard lock(mutex_);
    if (client->lost || client->full(bytes) || !Accepts(*client, known_at)) return Taken::kNo;
    const bool same = held_ <= known_at;
    const uint64_t now_us = NowUs();
    const bool used = leader_->stamps.Lasts(client->last_us, now_us);
    if (used) client->last_us = std::max(client->last_us, now_us);
    // A repeat does nothing, and who follows tables must not be sent it.
    if (early && same && used && leader_->stamps.IsFirst(entry.session, entry.sequence, client->sequence)) {
      Owe(client, {AppendCertain(std::move(entry), now_us, slots), 0, bytes, came, number});
    } else {
      AppendUnanswered(std::move(entry), now_us, slots, {client, number, bytes, came});
    }
    return same ? Taken::kYes : Taken::kHeldSince;
  }
  void EndChange(std::map<uint64_t, Unanswered>::iterator each, CallAnswer outcome, std::string why) {
    const auto& [client, number, bytes, since, in_line] = each->second;
    outcome.number = number;
    if (!in_line) {
      client->outcomes.emplace_back(outcome, std::move(why));
    } else if (outcome.outcome != kDone || client->lost) {
      // A line tells of no errors, and those behind this one may have taken effect. Their repeats get what each gave.
      client->lost = true;
    } else {
      client->applied = each->first;
    }
    --client->unapplied;
    unapplied_.erase(each);
  }
  // Adds what this client can be told of changes that came as calls. Returns whether it is owed more.
  bool TakeOutcomes(ClientStream* client, std::string* message) {
    if (std::exchange(client->lost, false)) {
      for (const auto& each : client->owed) AppendCall(CallAnswer{each.number, 0, kFailed, 0, 0}, EncodeUnknown(1), message);
      client->owed.clear();
      client->bytes = 0;
    }
    for (auto written = TakeWritten(client); !written.empty(); written = TakeWritten(client)) {
      for (const auto& each : written) AppendCall(CallAnswer{each.number, each.index, kDone, 0, 0}, "", message);
    }
    for (const auto& [outcome, why] : std::exchange(client->outcomes, {})) AppendCall(outcome, why, message);
    return !client->owed.empty() || client->unapplied > 0;
  }
  // Nothing is taken for this client, or told it, any more. Returns whether it was lost before.
  bool Leave(ClientStream* client) {
    const std::lock_guard lock(mutex_);
    std::erase(clients_, client);
    std::erase_if(owed_, [client](const auto& each) { return each.second == client; });
    std::erase_if(unapplied_, [client](const auto& each) { return each.second.client == client; });
    return std::exchange(client->lost, true);
  }
  // What this client can be told now, and is owed no longer.
  std::vector<ClientStream::Owed> TakeWritten(ClientStream* client) {
    std::vector<ClientStream::Owed> written;
    int64_t bytes = 0;
    while (IsReady(*client) && written.size() < kAcksMax) {
      written.push_back(client->owed.front());
      bytes += written.back().bytes;
      client->owed.pop_front();
    }
    if (written.empty()) return written;
    client->bytes -= bytes;
    Count(written.front().since, static_cast<int64_t>(written.size()), bytes);
    answered_ = std::max<uint64_t>(answered_, written.back().index);
    return written;
  }
  bool IsReady(const ClientStream& client) const {
    if (client.owed.empty() || !leader_) return false;
    return client.owed.front().index <= (client.owed.front().certain ? leader_->commit() : client.applied);
  }

  // Takes what the disk is to have next; `EndWrite` follows. Empty: there is nothing, or somebody is at it, who goes on.
  std::vector<EntryRun> BeginWrite() {
    FastPathLog* log = writing_ || (leader_ && !leader_->Cut().ok()) ? nullptr : Log();
    if (log == nullptr) return {};
    auto runs = log->NextWrite();
    writing_ = !runs.empty();
    return runs;
  }
  // `written`: whether there was space on the disk. False: no more is to be written now.
  bool EndWrite(std::unique_lock<std::mutex>* lock, const std::vector<EntryRun>& runs, uint64_t lend, Result<bool> written, bool* news) {
    while (written.ok() && !*written && lend != lend_) {
      // Whoever took the log back counts on these to come, before anything else.
      lock->unlock();
      written = Write(runs, true);
      lock->lock();
    }
    writing_ = false;
    if (!written.ok()) {
      Fail(lock, written.status());
      return false;
    }
    full_ = false;
    if (lend != lend_) return true;
    if (!*written) {
      Log()->TakeBack();
      *news = unwritten_ = full_ = true;
      return false;
    }
    Log()->Persisted(runs.back().end - 1);
    if (leader_) *news |= Advance() || HasNews();
    return true;
  }

  // As `Sync`. Who writes for `mine` goes on only until that is committed, and does not wait for space on the disk.
  bool SyncFor(const LocalWrite* mine) {
    std::unique_lock lock(mutex_);
    bool news = false;
    while (!writing_) {
      if (mine != nullptr && mine->state != LocalWrite::State::kUnderWay) {
        news |= HandOver();
        break;
      }
      const auto runs = BeginWrite();
      if (runs.empty()) break;
      const uint64_t lend = lend_;
      lock.unlock();
      const auto written = Write(runs, mine == nullptr);
      lock.lock();
      if (!EndWrite(&lock, runs, lend, written, &news) || (mine == nullptr && LeavesRest())) break;
    }
    changed_.notify_all();
    if (!local_.empty()) local_changed_.notify_all();
    TellOthers(&lock);
    return news;
  }
  bool HasUnwritten() {
    const FastPathLog* log = Log();
    return log != nullptr && (log->given() < log->last() || (leader_ && leader_->fresh()));
  }
  // Whether who has been at the disk is done. What came meanwhile may never end, and his own client, or other groups, wait for him.
  bool LeavesRest() { return !HasUnwritten() || (streams_ != nullptr && streams_->syncs.Ask(this)); }
  // Others may rely on whoever was at the disk. Returns whether the engine is to see to it.
  bool HandOver() {
    const auto waits = [](const LocalWrite* write) { return write->state == LocalWrite::State::kUnderWay; };
    if (!HasUnwritten() || std::any_of(local_.begin(), local_.end(), waits)) return false;
    return unwritten_ = true;
  }

  FastPathLog* Log() { return leader_ ? &leader_->log : follower_ ? &follower_->log : nullptr; }

  void News() {
    {
      const std::lock_guard lock(mutex_);
      if (std::exchange(told_, true)) return;
    }
    callbacks_.news(callbacks_.self);
  }
  void Fail(std::unique_lock<std::mutex>* lock, const Status& status) {
    lock->unlock();
    callbacks_.failed(callbacks_.self, status.ToString().c_str());
    lock->lock();
  }

  // False: there is no space on the disk or in the segment, and the caller does not wait for it.
  Result<bool> Write(const std::vector<EntryRun>& runs, bool waits) {
    while (true) {
      const uint64_t tried = segment_->segment();
      ARROW_ASSIGN_OR_RAISE(const auto outcome, segment_->Write(runs, waits));
      if (outcome != FrameAppender::Outcome::kFull) return outcome == FrameAppender::Outcome::kWritten;
      if (!waits) return false;  // To begin a segment may wait for space.
      if (!callbacks_.roll(callbacks_.self, tried)) return Status::IOError("no further segment of the log could be begun");
    }
  }

  // Lets peers know of what is committed, if they wait for that.
  void TellOthers(std::unique_lock<std::mutex>* lock) {
    for (auto& [node, way] : ways_) {
      if (leader_ && leader_->Owes(node)) SendTo(lock, node, &way);
    }
  }

  // What a peer is sent next, and on which stream.
  struct Parcel {
    std::shared_ptr<PeerStream> stream;
    WireMessage message;
    EntriesRef rows;
  };
  // All that has gathered for `node`, or else a word of what is committed, if that is owed. Nothing if somebody is at it, who goes on; else
  // `Sent` follows.
  std::optional<Parcel> NextParcel(uint64_t node, Way* way) {
    if (way->sending || !leader_ || way->stream == nullptr || way->stream->broken()) return std::nullopt;
    auto run = leader_->NextAppend(node);
    if (!run.ok() || (run->empty() && !leader_->Owes(node))) return std::nullopt;
    const uint64_t before = run->empty() ? leader_->log.last() : run->first - 1;
    if (run->empty()) leader_->Told(node);
    way->sending = true;
    return Parcel{way->stream,
                  {group_, kAppendEntries, 0, 0, leader_->term(), before, leader_->term(), leader_->commit(), 0, run->empty()},
                  std::move(run->rows)};
  }
  void Sent(uint64_t node, Way* way) {
    way->sending = false;
    CountMessages(node, 1, 0);
  }
  Route RouteTo(uint64_t node) const { return {streams_->cluster(), node_, static_cast<uint32_t>(node)}; }
  Result<Packet> PacketOf(uint64_t node, const Parcel& parcel) const {
    ARROW_ASSIGN_OR_RAISE(auto metadata, EncodePacket(RouteTo(node), parcel.message, parcel.rows.get()));
    return Packet{std::move(metadata), parcel.rows};
  }

  void SendTo(std::unique_lock<std::mutex>* lock, uint64_t node, Way* way) {
    while (const auto parcel = NextParcel(node, way)) {
      lock->unlock();
      auto packet = PacketOf(node, *parcel);
      if (packet.ok()) {
        parcel->stream->Write(std::move(*packet));
      } else {
        parcel->stream->Break();
      }
      lock->lock();
      Sent(node, way);
    }
    changed_.notify_all();
  }

  // The leader has committed up to `index`.
  void Commit(std::unique_lock<std::mutex>* lock, uint64_t index) {
    const bool awaited = watching_ > 0 || follower_->commit() < follower_->read_index();
    const bool news = follower_->Commit(index) && (awaited || follower_->commit() >= follower_->log.told() + kUntoldMax);
    const bool wakes = asleep_ && follower_->log.told() < follower_->log.last();
    lock->unlock();
    if (news || wakes) News();
  }

  const uint32_t group_, node_;
  PeerStreams* const streams_;
  const uint32_t lane_;
  const std::shared_ptr<FrameAppender> segment_;
  const Callbacks callbacks_;
  std::mutex mutex_;
  std::condition_variable changed_;
  std::optional<FastPathLeader> leader_;
  std::optional<FastPathFollower> follower_;
  std::map<uint64_t, Way> ways_;
  std::atomic<int> watching_ = 0;
  std::atomic<int64_t> watched_us_ = 0;  // when `watching_` last changed
  std::vector<ClientStream*> clients_;                   // thousands, perhaps: one for each table of each client
  std::deque<std::pair<uint64_t, ClientStream*>> owed_;  // entries that are not committed yet, and who waits for that
  std::vector<Reader> readers_;
  std::atomic<bool> is_read_ = false;  // Else nobody needs to know what was written last.
  std::map<uint64_t, std::shared_ptr<AnswerStream>> asked_on_;  // where each follower has asked last
  std::vector<Reply> replies_;                                  // that are still to be sent
  std::atomic<uint64_t> follows_ = 0;  // in which term; 0: this node follows nobody, as far as is known here
  std::vector<LocalWrite*> local_;
  std::vector<uint64_t> left_;
  std::mutex counts_mutex_;  // the last to be taken
  Counts counts_;
  std::condition_variable local_changed_;
  std::deque<uint64_t> awaited_;                      // entries whose outcome somebody waits for until they are applied
  std::map<uint64_t, Unanswered> unapplied_;          // those of them that came as calls, by index
  std::deque<uint64_t> certain_;                      // entries that are answered before, until they are applied
  uint64_t other_ = 0;                                // the last entry that changed tables or sessions, as far as is known
  uint64_t held_ = 0;                                 // the last one that may hold rows, let them go, or push sessions out
  std::atomic<uint64_t> answered_ = 0;
  bool accepts_ = false, asleep_ = false;
  int64_t ahead_us_ = 0;  // of the log's time before `SteadyUs`
  uint64_t lend_ = 0;
  uint64_t last_question_ = 0;  // of the lends before
  bool writing_ = false, told_ = false, heard_ = false;
  std::atomic<bool> heard_lately_ = false;
  bool unwritten_ = false;  // the engine is to have written what waits
  bool full_ = false;       // the disk was, when it was last written to
  bool news_ = false;       // the engine is to look, as soon as whoever found that out holds nothing
};

}  // namespace marble
