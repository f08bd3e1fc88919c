// What a leader keeps of clients whose writes need no look of Python's: plain rows of a table that nothing else is known to change.
//
// Such a write is answered when it is committed, before it is applied: what applying it will say is known. `MayTake` has the reasons. Where merging
// may refuse rows, it is answered when it has been applied.
// Ownership: a stream's state is its handler's, from the first of its writes to the last answer.
// Thread safety: none; the replicator's mutex guards all of it.
#pragma once

#include <atomic>
#include <charconv>
#include <chrono>
#include <condition_variable>
#include <cstdint>
#include <deque>
#include <mutex>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "rows/aligned.hpp"
#include "net/calls.hpp"
#include "apply/former_columns.hpp"
#include "net/replication/bell.hpp"
#include "raft/entry_batch.hpp"
#include "rows/plain_table.hpp"

namespace marble {

// Whether an entry of `kind` may change what is known of tables and sessions: all but those that are known not to.
constexpr bool ChangesTables(uint8_t kind) {
  return kind != kNoop && kind != kWrite && kind != kDelete && kind != kCommand && kind != kOpenSession && kind != kDeleteRange &&
         kind != kTransaction && kind != kConditional && kind != kAdjustment && kind != kLease && kind != kJoint;
}

// What a stream writes into, and what was known of it when it was looked at.
struct ClientTable {
  PlainTable table;
  int64_t entry_bytes_max = 0;
  uint64_t known_at = 0;               // what is said here was so when this entry had been applied
  uint64_t session = 0, sequence = 0;  // the last write of the client that was applied by then
  uint64_t term = 0;
};

// One stream of writes under way.
struct ClientStream {
  struct Owed {
    uint64_t index;
    int64_t rows, bytes;
    std::chrono::steady_clock::time_point since;
    uint64_t number = 0;  // of the call that it came as
    bool certain = true;  // else it is owed until it has been `applied`
  };
  std::deque<Owed> owed;  // in the order of the log
  uint64_t applied = 0;   // up to where what is not certain has taken effect
  size_t unapplied = 0;   // calls that are answered when they have been applied,
  std::vector<std::pair<CallAnswer, std::string>> outcomes;  // and what came of others; with why, if they failed
  int64_t bytes = 0;
  int64_t taken_bytes = 0;  // of the last one
  uint64_t term = 0, sequence = 0, last_us = 0;
  bool done = false;  // nothing more is added
  bool lost = false;  // nobody will tell what became of what is owed
  std::condition_variable changed;
  Bell* bell = nullptr;  // of who answers, if he does not wait for `changed`

  void Tell() {
    changed.notify_all();
    if (bell != nullptr) bell->Ring();
  }

  static constexpr size_t kOwedMax = 1024;
  static constexpr int64_t kOwedBytesMax = 64 << 20;
  bool full(int64_t more) const { return !owed.empty() && (owed.size() >= kOwedMax || bytes + more > kOwedBytesMax); }
};

// Writes that were answered together, and how long the first of them took.
struct Answered {
  double seconds;
  int64_t writes, bytes;
};

// One write of this process under way, which its caller waits for.
struct LocalWrite {
  enum class State { kUnderWay, kCommitted, kLeft };  // kLeft: the core is to say what becomes of it
  uint64_t index = 0, term = 0;                       // 0: others are to take it
  State state = State::kUnderWay;
  bool certain = true;  // Else the core says in any case what applying it gives.
  int64_t bytes = 0;

  bool answered() const { return certain && state == State::kCommitted; }
};

// The stamp of a write, in just the form in which marble's clients write it; false for any other text, which Python reads.
inline bool ParseStamp(const Buffer& buffer, uint64_t* session, uint64_t* sequence) {
  std::string_view text(reinterpret_cast<const char*>(buffer.data()), static_cast<size_t>(buffer.size()));
  const auto take = [&text](std::string_view expected, uint64_t* number) {
    if (text.substr(0, expected.size()) != expected) return false;
    text.remove_prefix(expected.size());
    const auto [end, error] = std::from_chars(text.data(), text.data() + text.size(), *number);
    text.remove_prefix(static_cast<size_t>(end - text.data()));
    return error == std::errc() && *number > 0 && *number <= kIndexMax;
  };
  return take("{\"session\":", session) && take(",\"sequence\":", sequence) && text == "}";
}

// The entry that `rows` become, if they fit. False: Python is to look, and to say what is wrong.
inline bool ProposalOf(const PlainTable& table, int64_t entry_bytes_max, std::shared_ptr<RecordBatch> rows, ProposalData* out) {
  auto aligned = AlignedBatch(std::move(rows));
  if (!aligned.ok() || !table.Fits(**aligned)) return false;
  auto payload = EncodePayload(**aligned);
  if (!payload.ok() || (*payload)->size() > entry_bytes_max) return false;
  out->kind = table.kind;
  out->table = table.id;
  out->payload = std::move(*payload);
  return true;
}

// Rows that are written into a table, or keys that are deleted from it.
struct PlainChange {
  const PlainTable* table;
  std::shared_ptr<RecordBatch> rows;
};

// The same of `changes`, which are in their tables' present columns afterwards. Several become a transaction.
inline bool ProposalOf(std::vector<PlainChange>* changes, int64_t entry_bytes_max, ProposalData* out) {
  if (changes->empty() || changes->size() > kPartsMax) return false;
  std::vector<ChangePart> parts;
  int64_t bytes = 0;
  for (auto& [table, rows] : *changes) {
    if (!Carried(*table, std::move(rows)).Value(&rows).ok() || !ProposalOf(*table, entry_bytes_max - bytes, rows, out)) return false;
    if (changes->size() == 1) return true;
    bytes += out->payload->size();
    parts.push_back({out->kind, out->table, out->payload});
  }
  *out = {.kind = kTransaction};
  return EncodeParts(parts, /*conditional=*/false).Value(&out->payload).ok() && out->payload->size() <= entry_bytes_max;
}

// `{"index":i,"term":t,"value":rows}`, or a list of them: see marble/transport/wire/acks.py.
inline std::string EncodeAcks(const std::vector<ClientStream::Owed>& written, uint64_t term) {
  std::string text = written.size() == 1 ? "" : "[";
  for (const auto& each : written) {
    if (text.size() > 1) text += ',';
    text += "{\"index\":" + std::to_string(each.index) + ",\"term\":" + std::to_string(term) + ",\"value\":" + std::to_string(each.rows) + "}";
  }
  return written.size() == 1 ? text : text + "]";
}

// As many acks of writes that may take effect, or not.
inline std::string EncodeUnknown(size_t count) {
  static constexpr std::string_view kUnknown = R"({"error":"outcome_unknown","message":"the node leads no more: ask the leader","leader":null})";
  std::string text = count == 1 ? "" : "[";
  for (size_t i = 0; i < count; ++i) text.append(i > 0 ? "," : "").append(kUnknown);
  return count == 1 ? text : text + "]";
}

}  // namespace marble
