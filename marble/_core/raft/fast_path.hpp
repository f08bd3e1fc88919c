// Replication while nothing changes: one leader, one term, followers whose logs agree with the leader's.
//
// What is decided here is arithmetic on positions of the log. Who leads, who takes part, what a rejected append means, is the
// Raft core's (marble/raft), which lends this state out and takes it back (marble/raft/lending.py).
//
// Ownership: a run of entries is kept until it is on the disk, and the core and every peer in step have been given it.
// Thread safety: none, and no thread, lock, clock, file or socket: threads (marble/fast_path) and the simulator drive the same code.
// Invariants:
//  1. persisted <= given_to_disk <= last; of each peer match <= sent <= last; commit <= last. None of them falls but given_to_disk, by `TakeBack`.
//  2. commit is at most what a majority of the voters has on its disks. This leader counts by `Persisted` alone.
//  3. The disk gets every entry once, in the order of the log; so does the core, by `TakeNew`.
//  4. A read is confirmed by answers of a majority of the voters to a question that was asked after it came. A follower asks its leader, who says
//     how far to read: at once if the two are such a majority, else when it has asked the others.
#pragma once

#include <algorithm>
#include <cstdint>
#include <deque>
#include <functional>
#include <memory>
#include <utility>
#include <vector>

#include "raft/entry_batch.hpp"
#include "raft/frame.hpp"
#include "raft/last_writes.hpp"
#include "raft/questions.hpp"
#include "raft/stamps.hpp"

namespace marble {

// Entries [first, end).
struct EntryRun {
  uint64_t first = 1, end = 1;
  int64_t bytes = 0;
  EntriesRef rows;

  bool empty() const { return first == end; }
};

// The end of a log that is continued here.
class FastPathLog {
 public:
  explicit FastPathLog(uint64_t last) : last_(last), given_(last), persisted_(last), told_(last) {}

  void Append(EntryRun run) {
    last_ = run.end - 1;
    bytes_ += run.bytes;
    runs_.push_back(std::move(run));
  }
  // What the disk is to have next, in order; nothing while it has not reported the last.
  std::vector<EntryRun> NextWrite() {
    std::vector<EntryRun> runs;
    if (given_ != persisted_) return runs;
    int64_t bytes = 0;
    for (auto run = At(given_ + 1); run != runs_.end() && (runs.empty() || bytes + run->bytes <= kWriteBytesMax); ++run) {
      bytes += run->bytes;
      runs.push_back(*run);
      given_ = run->end - 1;
    }
    return runs;
  }
  // What was given last could not be written: it is to be given again.
  void TakeBack() { given_ = persisted_; }
  void Persisted(uint64_t index) { persisted_ = std::max(persisted_, index); }
  // What the core has not heard of. It looks at each run, so small ones come as one; but not those that it may have to write itself.
  Result<std::vector<EntryRun>> TakeNew() {
    std::vector<EntryRun> taken;
    for (uint64_t first = told_ + 1; first <= last_; first = taken.back().end) {
      ARROW_ASSIGN_OR_RAISE(taken.emplace_back(), Read(first, kToldTogetherMax, persisted_, kCopiedBytesMax));
    }
    told_ = last_;
    return taken;
  }
  // Entries from `first` on, as one: a run, and those behind it up to entry `last`, as far as all have `bytes_max` bytes, and none more than `each_max`.
  Result<EntryRun> Read(uint64_t first, int64_t bytes_max, uint64_t last, int64_t each_max = INT64_MAX) const {
    auto run = At(first);
    if (run == runs_.end()) return Status::Invalid("entry ", first, " is not kept");
    EntryRun found = *run;
    std::vector<Entries> parts = {*run->rows};
    if (found.bytes > each_max) return found;
    while (++run != runs_.end() && run->end <= last + 1 && run->bytes <= each_max && found.bytes + run->bytes <= bytes_max) {
      parts.push_back(*run->rows);
      found.bytes += run->bytes;
      found.end = run->end;
    }
    if (parts.size() > 1) {
      ARROW_ASSIGN_OR_RAISE(found.rows, JoinEntries(parts));
    }
    return found;
  }
  // Calls `visit` with each run that has entries from `first` to `last`, and with the first and the last of these.
  template <typename Visit>
  void Each(uint64_t first, uint64_t last, Visit visit) const {
    for (auto run = At(first); run != runs_.end() && run->first <= last; ++run) {
      visit(*run, std::max(first, run->first), std::min(last, run->end - 1));
    }
  }
  // Nobody but the disk and the core will ask for entries below `index` any more. What the disk was only given may be taken back.
  void Forget(uint64_t index) {
    index = std::min({index, persisted_ + 1, told_ + 1});
    for (; !runs_.empty() && runs_.front().end <= index; runs_.pop_front()) bytes_ -= runs_.front().bytes;
  }

  uint64_t last() const { return last_; }
  uint64_t given() const { return given_; }
  uint64_t persisted() const { return persisted_; }
  uint64_t told() const { return told_; }
  int64_t bytes() const { return bytes_; }

 private:
  // A frame of the log has at most 64 MiB, and its rows take space, too.
  static constexpr int64_t kWriteBytesMax = 16 << 20;
  static constexpr int64_t kCopiedBytesMax = 128 << 10;  // Copying a longer run takes more time than looking at it.
  static constexpr int64_t kToldTogetherMax = 2 << 20;

  std::deque<EntryRun>::const_iterator At(uint64_t first) const {
    return std::partition_point(runs_.begin(), runs_.end(), [first](const EntryRun& run) { return run.end <= first; });
  }

  uint64_t last_, given_, persisted_, told_;
  int64_t bytes_ = 0;  // of runs_
  std::deque<EntryRun> runs_;
};

class FastPathLeader {
 public:
  // Messages with entries to one peer that wait for its answer: while one is on its way and one being synced, the rest gathers.
  static constexpr size_t kMessagesMax = 2;
  // Who lags so that more than this is kept for it is left to the core, which reads the log anew.
  static constexpr int64_t kKeptBytesMax = 32 << 20;

  struct Peer {
    uint64_t node;
    bool votes, in_step;
    uint64_t match, sent;
    std::deque<uint64_t> under_way;  // last indexes of messages without an answer
    bool waits = false;              // for word of what is committed, as it last said
    uint64_t told = 0;               // up to where it has been told that all is committed
    uint64_t asked = 0;              // the last question that it was sent,
    uint64_t confirmed = 0;          // and the last one that it has answered with yes
    bool owes_word = false;          // the answer to what it was asked last has not come
  };

  // To the `question` of `node`: the entry that its reads must see applied. 0: others are to confirm them.
  struct Reply {
    uint64_t node, question, read_index;
  };

  FastPathLeader(uint32_t group, uint64_t term, uint64_t last, uint64_t commit, int voters, int64_t message_bytes_max, uint64_t last_question)
      : log(last), questions(last_question), group_(group), term_(term), last_(last), commit_(commit), voters_(voters),
        message_bytes_max_(message_bytes_max) {}

  FastPathLog log;
  Questions questions;  // to the other voters
  LastWrites last_writes;
  Stamps stamps;

  // `node` is to get what comes from now on; all before has been sent to it. `votes`: it counts for the majority.
  void AddPeer(uint64_t node, bool votes, uint64_t match) {
    Peer& peer = Find(node, votes);
    peer.in_step = true;
    peer.match = std::max(peer.match, match);
    peer.sent = last_;
    peer.under_way.clear();
  }
  // `node` gets nothing from here any more: the core looks after it.
  void DropPeer(uint64_t node) {
    for (Peer& peer : peers_) {
      if (peer.node == node) peer.in_step = false;
    }
  }

  // Takes an entry in, at the index that is returned. `certain`: nothing can keep it from taking effect, once it is committed. `slots`: all that it
  // changes; none: that is not known.
  uint64_t Append(ProposalData entry, uint64_t time_us, bool certain = false, const LastWrites::Slots& slots = {}) {
    last_writes.Note(last_ + 1, slots);
    stamps.Note(entry.session, entry.sequence, certain, time_us);
    fresh_.push_back({std::move(entry), stamps.time_us()});
    return ++last_;
  }
  // What was taken in since the last cut becomes part of the log.
  Status Cut() {
    for (size_t at = 0; at < fresh_.size();) {
      std::vector<const ProposalData*> entries;
      EntryRun run{log.last() + 1, log.last() + 1, 0, nullptr};
      const uint64_t until_us = fresh_[at].time_us + kTogetherUs;
      do {
        run.bytes += fresh_[at].entry.size();
        entries.push_back(&fresh_[at++].entry);
      } while (at < fresh_.size() && run.bytes + fresh_[at].entry.size() <= message_bytes_max_ && fresh_[at].time_us <= until_us);
      run.end += entries.size();
      ARROW_ASSIGN_OR_RAISE(run.rows, BuildEntries(group_, run.first, term_, fresh_[at - 1].time_us, entries));
      log.Append(std::move(run));
    }
    fresh_.clear();
    return Status::OK();
  }

  // What `node` is to be sent next, if it is in step and has answered enough.
  Result<EntryRun> NextAppend(uint64_t node) {
    Peer& peer = Find(node, false);
    if (!peer.in_step || peer.sent >= log.last() || peer.under_way.size() >= kMessagesMax) return EntryRun{};
    ARROW_ASSIGN_OR_RAISE(EntryRun run, log.Read(peer.sent + 1, message_bytes_max_, log.last()));
    peer.sent = run.end - 1;
    peer.told = std::min(commit_, peer.sent);
    peer.under_way.push_back(peer.sent);
    return run;
  }
  // Whether `node` waits to be told of more that is committed, and no entries will tell it.
  bool Owes(uint64_t node) {
    const Peer& peer = Find(node, false);
    return peer.in_step && peer.waits && peer.match == log.last() && peer.told < commit_;
  }
  // `node` is told so now.
  void Told(uint64_t node) { Find(node, false).told = commit_; }
  // `node` has everything up to `index` on its disk.
  void Matched(uint64_t node, bool votes, uint64_t index) {
    Peer& peer = Find(node, votes);
    peer.match = std::max(peer.match, std::min(index, last_));
    while (!peer.under_way.empty() && peer.under_way.front() <= peer.match) peer.under_way.pop_front();
  }
  // The same as the answer of `node` itself, which may wait for word of what is committed. False: it is not in step, or cannot know of so
  // much, and the core is to hear of it.
  bool Answered(uint64_t node, uint64_t index, bool waits) {
    Peer& peer = Find(node, false);
    if (!peer.in_step || index > last_) return false;
    peer.waits = waits;
    Matched(node, peer.votes, index);
    return true;
  }

  // Commits what a majority has. Returns whether that is news.
  bool Advance() {
    std::vector<uint64_t> held = {log.persisted()};
    uint64_t needed = log.last() + 1;
    for (const Peer& peer : peers_) {
      if (peer.votes) held.push_back(peer.match);
      if (peer.in_step) needed = std::min(needed, peer.sent + 1);
    }
    log.Forget(needed);
    if (log.bytes() > kKeptBytesMax) {
      for (Peer& peer : peers_) {
        if (peer.in_step && peer.sent + 1 == needed && peer.sent < log.last() && peer.under_way.size() >= kMessagesMax) {
          peer.in_step = false;
          slow_.push_back(peer.node);
        }
      }
    }
    // Voters that nobody has spoken of have nothing.
    held.resize(static_cast<size_t>(std::max<int>(voters_, static_cast<int>(held.size()))), 0);
    std::sort(held.begin(), held.end(), std::greater<>());
    const uint64_t reached = held[held.size() / 2];
    if (reached <= commit_) return false;
    commit_ = reached;
    return true;
  }

  // -- reads: what is committed when one comes is all that it must see, if a majority says later that it still follows this leader. One question
  // is under way at a time, and all reads that come meanwhile share the next.

  // A read has come: returns the number of the question that confirms it.
  uint64_t AddRead() {
    const uint64_t question = questions.AddRead();
    if (voters_ <= 1 && questions.GoOn()) questions.Confirm();
    return question;
  }
  // What `node` is to be asked now; 0: nothing.
  uint64_t NextQuestion(uint64_t node) {
    questions.GoOn();
    Peer& peer = Find(node, false);
    if (!questions.is_open() || !peer.votes || peer.owes_word || peer.asked == questions.asked()) return 0;
    peer.owes_word = true;
    return peer.asked = questions.asked();
  }
  // The answer of `node`: it `follows` this leader still, or not. Returns whether this decides about reads.
  bool TakeWord(uint64_t node, uint64_t question, bool follows) {
    Peer& peer = Find(node, false);
    if (!peer.owes_word || question != peer.asked) return false;
    peer.owes_word = false;
    if (follows) peer.confirmed = question;
    return Decide(question != questions.asked());
  }
  // The way on which `node` was asked has ended: what it owes does not come. Returns whether this decides about reads.
  bool LoseWord(uint64_t node) {
    Peer& peer = Find(node, false);
    peer.owes_word = false;
    peer.asked = peer.confirmed;
    return Decide(0);
  }
  // `node` follows this leader, and asks for its own reads. Returns whether this decides about others.
  bool AddAsker(uint64_t node, uint64_t question) {
    // Who asks anew has waited in vain: a voter may hang whose word would decide.
    const bool in_vain = std::erase_if(askers_, [node](const Asker& asker) { return asker.reply.node == node; }) > 0;
    if (in_vain) questions.GiveUp();
    const bool votes = std::any_of(peers_.begin(), peers_.end(), [node](const Peer& peer) { return peer.node == node && peer.votes; });
    askers_.push_back({{node, question, commit_}, 2 * (1 + votes) > voters_ ? 0 : AddRead()});
    return in_vain;
  }
  // What those who have asked are to be told now.
  std::vector<Reply> TakeReplies() {
    std::vector<Reply> replies;
    std::erase_if(askers_, [&](const Asker& asker) {
      const bool yes = asker.awaited == 0 || questions.confirms(asker.awaited);
      if (!yes && !questions.gave_up(asker.awaited)) return false;
      replies.push_back({asker.reply.node, asker.reply.question, yes ? asker.reply.read_index : 0});
      return true;
    });
    return replies;
  }

  // Whether what is appended here can be committed without the core: a majority of the voters is in step.
  bool commits() const {
    const auto counts = [](const Peer& peer) { return peer.votes && peer.in_step; };
    return 2 * (1 + std::count_if(peers_.begin(), peers_.end(), counts)) > voters_;
  }
  // Peers that were left to the core since the last call.
  std::vector<uint64_t> TakeSlow() { return std::exchange(slow_, {}); }
  const std::vector<Peer>& peers() const { return peers_; }
  bool fresh() const { return !fresh_.empty(); }
  uint32_t group() const { return group_; }
  uint64_t term() const { return term_; }
  uint64_t last() const { return last_; }
  uint64_t commit() const { return commit_; }
  int voters() const { return voters_; }

 private:
  struct Asker {
    Reply reply;
    uint64_t awaited;  // the question of this leader that confirms it; 0: none is needed
  };

  // Whether the question has its outcome now. `next`: so many voters are about to be asked. Others that owe no word cannot be reached, or have
  // said no: to wait for them would hold up all reads until they are back.
  bool Decide(int next) {
    if (!questions.is_open()) return false;
    int yes = 1, open = next;
    for (const Peer& each : peers_) {
      if (!each.votes) continue;
      yes += each.confirmed == questions.asked();
      open += each.owes_word;
    }
    if (2 * yes > voters_) {
      questions.Confirm();
    } else if (2 * (yes + open) <= voters_) {
      questions.GiveUp();
    }
    return !questions.is_open();
  }
  Peer& Find(uint64_t node, bool votes) {
    for (Peer& peer : peers_) {
      if (peer.node == node) return peer;
    }
    return peers_.emplace_back(Peer{node, votes, false, 0, 0, {}});
  }

  const uint32_t group_;
  const uint64_t term_;
  uint64_t last_, commit_;
  const int voters_;
  const int64_t message_bytes_max_;
  struct Fresh {
    ProposalData entry;
    uint64_t time_us;
  };
  // Entries of a run have the time of its last one. By a much later time than its own an entry could find its session ended.
  static constexpr uint64_t kTogetherUs = 60'000'000;
  std::vector<Fresh> fresh_;
  std::vector<Peer> peers_;
  std::vector<Asker> askers_;  // one for each node at most
  std::vector<uint64_t> slow_;
};

// What a follower knows while it takes one append after the other from one leader.
class FastPathFollower {
 public:
  FastPathFollower(uint32_t group, uint64_t leader, uint64_t term, uint64_t last, uint64_t last_term, uint64_t commit, uint64_t last_question)
      : log(last), questions(last_question), group_(group), leader_(leader), term_(term), last_term_(last_term), commit_(commit) {}

  FastPathLog log;
  Questions questions;  // to the leader

  // Whether entries that `leader` sends in `term`, behind entry `previous`, follow directly on what is here.
  bool Follows(uint64_t leader, uint64_t term, uint64_t previous, uint64_t previous_term) const {
    return leader == leader_ && term == term_ && previous == log.last() && previous_term == last_term_;
  }
  // Whether they will, once what is on its way by other ways has come.
  bool MayFollow(uint64_t leader, uint64_t term, uint64_t previous) const {
    return leader == leader_ && term == term_ && previous > log.last();
  }
  void Append(EntryRun run) {
    last_term_ = term_;
    log.Append(std::move(run));
  }
  // The leader has committed up to `index`, which may lie beyond what is here. Returns whether that is news.
  bool Commit(uint64_t index) {
    // A log that ends in the leader's term is a part of the leader's. Any other may have entries that will be replaced.
    if (last_term_ == term_) index = std::max(index, read_index_);
    index = std::min(index, log.persisted());
    log.Forget(log.last() + 1);
    if (index <= commit_) return false;
    commit_ = index;
    return true;
  }
  // What the leader is to be asked now; 0: nothing.
  uint64_t NextQuestion() { return questions.GoOn() ? questions.asked() : 0; }
  // The answer of `node` to `question`: see `FastPathLeader::Reply`. Returns whether this decides about reads.
  bool TakeWord(uint64_t node, uint64_t question, uint64_t read_index) {
    if (node != leader_ || !questions.is_open() || question != questions.asked()) return false;
    if (read_index == 0) {
      questions.GiveUp();
      return true;
    }
    questions.Confirm();
    read_index_ = std::max(read_index_, read_index);
    Commit(0);
    return true;
  }

  uint32_t group() const { return group_; }
  uint64_t leader() const { return leader_; }
  uint64_t term() const { return term_; }
  uint64_t commit() const { return commit_; }
  // What the reads that are confirmed must see applied.
  uint64_t read_index() const { return read_index_; }

 private:
  const uint32_t group_;
  const uint64_t leader_, term_;
  uint64_t last_term_, commit_;
  uint64_t read_index_ = 0;
};

}  // namespace marble
