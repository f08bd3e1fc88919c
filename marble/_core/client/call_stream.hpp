// Small calls of many threads to one node, on one stream. The other end of it is marble/_core/node/client_calls.hpp.
//
// A fetch of changes waits at the node for any length of time, and holds up no other call.
//
// Look-ups of one table that come while others of its group are in flight go out together, and share an answer. Changes come
// from write queues, which decide how much may be in flight.
//
// Ownership: a caller that waits for an answer keeps it. Thread safety: all of it; `Read` belongs to one thread.
// Invariants:
//  1. Of each group one message of reads is in flight at a time, so a group that does not answer holds up no other.
//  2. Changes leave in the order of `PostChange`.
//  3. A thread that finds no other sending sends all that may go, but see `Hurry`. The mutex is not held over the network.
#pragma once

#include <Python.h>

#include <algorithm>
#include <array>
#include <atomic>
#include <chrono>
#include <cstdint>
#include <deque>
#include <memory>
#include <memory_resource>
#include <mutex>
#include <string>
#include <unordered_map>
#include <unordered_set>
#include <utility>
#include <vector>

#include "arrow/api.h"
#include "arrow/flight/client.h"
#include "threads/callers.hpp"
#include "net/calls.hpp"
#include "raft/entry_batch.hpp"
#include "net/flight_objects.hpp"
#include "lsm/gather.hpp"
#include "rows/key_codec.hpp"
#include "threads/send_mode.hpp"
#include "rows/plain_table.hpp"

namespace marble {

// A table as its look-ups know it.
struct CallTable {
  uint32_t group = 0, id = 0;
  bool local = false;  // See `Call::local`.
  std::shared_ptr<const KeyCodec> codec;
  std::shared_ptr<arrow::Schema> rows;  // of answers
};

// One call in flight: keys that are looked up together, or another read.
struct Asked {
  // kNotHere: nothing was done, nor will be; kLost: nobody knows what came of it.
  enum State { kWaits = 0, kAnswered = 1, kNotHere = -1, kLost = -2 };

  Call head{};
  std::string payload;                     // of look-ups the keys alone
  std::shared_ptr<const CallTable> table;  // of look-ups,
  uint32_t keys = 0;                       // and how many keys
  bool joins = false;                      // whether others may add theirs
  std::vector<CallerRef> callers;          // who waits for it
  std::vector<std::pair<uint64_t, uint32_t>> tickets;  // of those who do not, with their first rows


  State state = kWaits;
  CallAnswer answer{};
  std::shared_ptr<arrow::Buffer> said;  // its payload, but of look-ups:
  std::shared_ptr<arrow::RecordBatch> rows;
  Source source;  // the same, for `PointValue`
};
using AskedRef = std::shared_ptr<Asked>;
constexpr uint32_t kAllRows = UINT32_MAX;  // as the row of a ticket

inline arrow::Status EncodeKeys(const KeyCodec& codec, const arrow::RecordBatch& keys, std::shared_ptr<const KeyColumn>* out) {
  return Guarded([&] { return codec.Encode(keys, out); });
}

// Why a stream broke, as pyarrow tells it: `code` is that of Flight's errors, or -1 for a broken connection, -2 for anything else.
struct Failure {
  int code;
  std::string message, extra;
};
inline Failure Explain(const arrow::Status& status) {
  const auto detail = arrow::flight::FlightStatusDetail::UnwrapStatus(status);
  if (detail == nullptr) return {status.IsIOError() ? -1 : -2, status.message(), ""};
  return {static_cast<int>(detail->code()), status.message(), detail->extra_info()};
}

constexpr uint64_t kChangeBit = uint64_t{1} << 62;  // Set in the numbers of changes.

class CallStream {
 public:
  CallStream(std::shared_ptr<arrow::flight::MetadataRecordBatchWriter> writer, std::shared_ptr<arrow::flight::MetadataRecordBatchReader> reader)
      : writer_(std::move(writer)), reader_(std::move(reader)) {}

  CallerRef NewCaller(double patience_s) const { return std::make_shared<Caller>(waking_, patience_s); }
  // After a caller has left: whether `Send` is to follow. Takes no lock, as `Hold`.
  bool MaySend() const { return gathered_ > 0 && gathered_ >= *waking_; }
  void Send() {
    std::unique_lock lock(mutex_);
    SendAll(&lock);
  }

  // Until `Relax`, the calling thread sends nothing that would leave more than `unread_max` bytes without an answer: it might have to wait. That holds
  // for each message, also for what others add while it sends. 0: it may wait.
  void Hurry(int64_t unread_max) const { haste_ = {unread_max > 0 ? this : nullptr, unread_max, false}; }
  // Whether another thread is to `Send` what this one has left.
  bool Relax() const { return std::exchange(haste_, {}).has_left; }

  // Looks an encoded key up, whose row will be `*row` of the answer.
  AskedRef Get(const std::shared_ptr<const CallTable>& table, const std::string& key, CallerRef caller, uint32_t* row) {
    std::unique_lock lock(mutex_);
    const AskedRef asked = JoinLookUp(table);
    *row = asked->keys;
    AddKey(key.data(), key.size(), asked.get());
    asked->callers.push_back(std::move(caller));
    SendAll(&lock);
    return asked;
  }
  // The same of several, for somebody who has a `ticket`, and is told the row of the first. They wait for the next `Release`, if one is to come.
  void GetEach(const std::shared_ptr<const CallTable>& table, const std::vector<std::string>& keys, uint64_t ticket) {
    std::unique_lock lock(mutex_);
    const AskedRef asked = JoinLookUp(table);
    asked->tickets.emplace_back(ticket, asked->keys);
    for (const std::string& key : keys) AddKey(key.data(), key.size(), asked.get());
    if (holders_ == 0) SendAll(&lock);
  }
  // As either, of many keys that share their answer with nobody.
  AskedRef GetMany(const std::shared_ptr<const CallTable>& table, const KeyColumn& keys, CallerRef caller, uint64_t ticket) {
    auto asked = NewLookUp(table);
    if (caller == nullptr) {
      asked->tickets.emplace_back(ticket, kAllRows);
    } else {
      asked->callers.push_back(std::move(caller));
    }
    for (int64_t i = 0; i < keys.rows; ++i) AddKey(reinterpret_cast<const char*>(keys.data(i)), keys.size(i), asked.get());
    std::unique_lock lock(mutex_);
    waiting_.push_back(asked);
    if (asked->tickets.empty() || holders_ == 0) SendAll(&lock);
    return asked;
  }
  // Any other call. Who asks for a definition shares the same question, if that has not left yet.
  AskedRef Ask(const Call& head, std::string payload, CallerRef caller) {
    const auto same = [&](const AskedRef& each) { return each->head.kind == kDefinition && LineOf(each->head) == LineOf(head) && each->payload == payload; };
    std::unique_lock lock(mutex_);
    const auto found = head.kind == kDefinition ? std::ranges::find_if(waiting_, same) : waiting_.end();
    const AskedRef asked = found != waiting_.end() ? *found : waiting_.emplace_back(std::make_shared<Asked>(Asked{head, std::move(payload)}));
    asked->callers.push_back(std::move(caller));
    SendAll(&lock);
    return asked;
  }
  // A scan of a caller that has a `ticket`. It waits for the next `Release`, if one is to come.
  void Post(const Call& head, const std::string& payload, uint64_t ticket) {
    std::unique_lock lock(mutex_);
    AddCall(head, payload, ticket);
    if (holders_ == 0) SendAll(&lock);
  }
  // A call of somebody who has a `ticket`, and whose answer is not owed: it holds up no other, and a node that keeps it is not silent.
  void Park(Call head, const std::string& payload, uint64_t ticket) {
    std::unique_lock lock(mutex_);
    head.number = ++last_;
    (parked_[last_] = std::make_shared<Asked>(Asked{head, ""}))->tickets.emplace_back(ticket, kAllRows);
    following_.emplace_back(head, payload);
    SendAll(&lock);
  }

  // -- subscriptions

  // `number` has `kFetchBit`. `Read` returns the answers.
  void Fetch(uint64_t number, uint32_t group, std::string payload) {
    std::unique_lock lock(mutex_);
    if (ended_) return;
    if (owed_now_ == Owed::kNothing) heard_ = Clock::now();
    fetches_.insert(number);
    NoteOwed();
    following_.emplace_back(Call{number, 0, 0, group, 0, kFetch, 0, 0, {}}, std::move(payload));
    SendAll(&lock);
  }
  // Tells the node to forget a fetch, unless it has had its last answer.
  void CancelFetch(uint64_t number) {
    std::unique_lock lock(mutex_);
    if (fetches_.erase(number) == 0) return;
    NoteOwed();
    following_.emplace_back(Call{number, 0, 0, 0, 0, kFetch, 0, 0, {}}, "");
    SendAll(&lock);
  }

  // -- changes

  // Queues a change with its `rows` or its `payload`; `Send` must follow. Never blocks. False: the stream has ended.
  bool PostChange(const Call& head, std::shared_ptr<arrow::RecordBatch> rows, std::shared_ptr<arrow::Buffer> payload) {
    const int64_t bytes = rows == nullptr ? payload->size() : BytesOf(*rows);
    const std::lock_guard lock(mutex_);
    if (ended_) return false;
    if (owed_now_ != Owed::kAnswers) heard_ = Clock::now();
    unanswered_bytes_ += changes_[head.number] = bytes;
    outbox_.push_back({head, std::move(rows), std::move(payload)});
    NoteOwed();
    return true;
  }
  // Changes with higher numbers were never sent.
  uint64_t last_change_sent() const { return last_change_sent_; }
  int64_t unanswered_bytes() const { return unanswered_bytes_; }

  // Until `Release`, reads of callers that do not wait stay here. Takes no lock: the caller has the GIL, for which others wait.
  void Hold() { ++holders_; }
  void Release() {
    std::unique_lock lock(mutex_);
    --holders_;
    SendAll(&lock);
  }

  // -- answers

  // What Python is needed for. Nothing: the stream has ended.
  struct News {
    std::vector<AskedRef> asked;    // calls of those who do not wait
    std::vector<std::pair<CallAnswer, std::shared_ptr<arrow::Buffer>>> changed, fetched;  // answers to changes, and to fetches
    arrow::Status broken;  // why the stream has ended, if it broke

    bool empty() const { return asked.empty() && changed.empty() && fetched.empty(); }
  };
  News Read() {
    News news;
    while (news.empty()) {
      auto chunk = reader_->Next();
      std::vector<std::pair<CallAnswer, std::shared_ptr<arrow::Buffer>>> answers;
      const bool sound = chunk.ok() && ReadCalls(chunk->app_metadata, chunk->data, &answers).ok();
      if (!sound || (answers.size() == 1 && answers.front().first.number == kHello)) {
        news.broken = chunk.status();
        End();
        break;
      }
      for (auto& [answer, payload] : answers) {
        if ((answer.number & kFetchBit) != 0) {
          if (TakeFetched(answer)) news.fetched.emplace_back(answer, std::move(payload));
        } else if ((answer.number & kChangeBit) != 0) {
          news.changed.emplace_back(answer, std::move(payload));
        } else {
          TakeAnswer(answer, std::move(payload));
        }
      }
      std::unique_lock lock(mutex_);
      for (const auto& [answer, payload] : news.changed) {
        if (const auto change = changes_.extract(answer.number)) unanswered_bytes_ -= change.mapped();
      }
      NoteOwed();
      heard_ = Clock::now();
      Tell(&lock);
      SendAll(&lock);
      news.asked = std::exchange(told_, {});
    }
    return news;
  }
  // Nothing is asked here any more: what has no answer is to be asked elsewhere. Those who do not wait are told no more by `Read`.
  void End() {
    std::unique_lock lock(mutex_);
    ended_ = true;
    for (const AskedRef& asked : waiting_) Finish(asked, Asked::kNotHere);
    for (const auto& [number, asked] : sent_) Finish(asked, Asked::kLost);
    waiting_.clear();
    sent_.clear();
    parked_.clear();
    fetches_.clear();
    changes_.clear();
    NoteOwed();
    Tell(&lock);
  }
  void Cancel() {
    if (const auto reader = Share(reader_)) static_cast<arrow::flight::FlightStreamReader*>(reader.get())->Cancel();
  }
  // For who has called `Read`, after `End`. The connection goes now: any traceback may keep this object.
  void LetGo() {
    const auto last = std::pair(Share(writer_), Share(reader_));
    std::vector<Change> unsent;  // Freed without the mutex: NumPy's memory needs the GIL.
    if (const std::lock_guard lock(mutex_); ended_) unsent.swap(outbox_);
    const std::lock_guard lock(ends_mutex_);
    writer_.reset();
    reader_.reset();
  }

  // For how many seconds answers have been owed without any that came. Takes no lock, as `Hold`.
  double silent_s() const {
    const Owed owed = owed_now_;
    if (owed == Owed::kNothing) return 0;
    const double silent_s = std::chrono::duration<double>(Clock::now() - heard_.load()).count();
    return owed == Owed::kAnswers ? silent_s : std::max(0.0, silent_s - kBeatsLateS);
  }

 private:
  using Clock = std::chrono::steady_clock;
  // What the node owes: answers to calls; changes or a heartbeat; or nothing.
  enum class Owed { kNothing, kNews, kAnswers };
  struct Haste {
    const CallStream* stream;
    int64_t unread_max;
    bool has_left;
  };
  struct Change {
    Call head;
    std::shared_ptr<arrow::RecordBatch> rows;
    std::shared_ptr<arrow::Buffer> payload;
  };
  static constexpr uint32_t kTogetherMax = 4096;  // keys
  static constexpr size_t kBytesMax = 256 << 10;  // of these
  static constexpr double kBeatsLateS = 2;        // a node sends a heartbeat each second while fetches wait

  static Call HeadOfLookUp(const CallTable& table) { return {0, 0, 0, table.group, table.id, kGet, 0, 0, table.local, 0}; }
  static AskedRef NewLookUp(const std::shared_ptr<const CallTable>& table) {
    auto asked = std::make_shared<Asked>();
    asked->head = HeadOfLookUp(*table);
    asked->table = table;
    return asked;
  }
  // A look-up that has not left yet, and takes more keys.
  AskedRef JoinLookUp(const std::shared_ptr<const CallTable>& table) {
    AskedRef asked;
    for (const AskedRef& each : waiting_) {
      const bool same = each->table != nullptr && each->table->id == table->id && each->table->group == table->group && each->table->local == table->local;
      if (same && each->joins && each->keys < kTogetherMax && each->payload.size() < kBytesMax) asked = each;
    }
    if (asked == nullptr) {
      asked = waiting_.emplace_back(NewLookUp(table));
      asked->joins = true;
    }
    return asked;
  }
  void AddCall(const Call& head, const std::string& payload, uint64_t ticket) {
    waiting_.emplace_back(std::make_shared<Asked>(Asked{head, payload}))->tickets.emplace_back(ticket, kAllRows);
  }
  static void AddKey(const char* key, size_t size, Asked* asked) {
    AppendNumber(static_cast<uint32_t>(size), &asked->payload);
    asked->payload.append(key, size);
    ++asked->keys;
  }

  // After each change of what is owed, with the lock.
  void NoteOwed() { owed_now_ = !sent_.empty() || !changes_.empty() ? Owed::kAnswers : fetches_.empty() ? Owed::kNothing : Owed::kNews; }

  // What a group is asked in each of these goes out together.
  static uint64_t LineOf(const Call& head) { return uint64_t{head.group} * 2 + (head.local != 0); }
  static size_t CallsOf(const Asked& asked) { return asked.callers.size() + asked.tickets.size(); }

  // Takes what may go now out of `waiting_`.
  std::vector<AskedRef> TakeReady() {
    // Each caller comes here, and most of them leave with nothing.
    std::array<std::byte, 1024> room;
    std::pmr::monotonic_buffer_resource memory(room.data(), room.size());
    std::pmr::unordered_map<uint64_t, size_t> calls(&memory);
    for (const AskedRef& asked : waiting_) calls[LineOf(asked->head)] += CallsOf(*asked);
    std::erase_if(calls, [this](const auto& each) { return owed_.contains(each.first); });
    int64_t ready = 0;
    for (const auto& [line, count] : calls) ready += static_cast<int64_t>(count);
    gathered_ = ready;  // First: who leaves meanwhile looks at it.
    if (ready == 0 || ready < *waking_) return {};
    gathered_ = 0;
    std::vector<AskedRef> together;
    std::erase_if(waiting_, [&](const AskedRef& asked) {
      const uint64_t line = LineOf(asked->head);
      if (!calls.contains(line)) return false;
      ++owed_[line];
      together.push_back(asked);
      return true;
    });
    return together;
  }

  bool MightWait() const {
    if (haste_.stream != this || (waiting_.empty() && outbox_.empty() && following_.empty())) return false;
    int64_t bytes = unanswered_bytes_;
    for (const AskedRef& asked : waiting_) bytes += std::ssize(asked->payload);
    return haste_.has_left |= bytes > haste_.unread_max;
  }
  void SendAll(std::unique_lock<std::mutex>* lock) {
    if (ended_) {
      for (const AskedRef& asked : waiting_) Finish(asked, Asked::kNotHere);
      waiting_.clear();
      Tell(lock);
    }
    if (sending_) return;
    sending_ = true;
    while (!ended_ && !MightWait()) {
      CallMessage message;
      const auto together = TakeReady();
      auto changes = std::exchange(outbox_, {});
      const auto following = std::exchange(following_, {});
      if (together.empty() && changes.empty() && following.empty()) break;
      if (!changes.empty()) last_change_sent_ = changes.back().head.number;
      if (sent_.empty() && changes_.empty()) heard_ = Clock::now();
      for (const AskedRef& asked : together) {
        asked->head.number = ++last_;
        sent_[last_] = asked;
        unanswered_bytes_ += std::ssize(asked->payload);
      }
      NoteOwed();
      auto writer = writer_;  // It is there until `End`.
      lock->unlock();
      for (const AskedRef& asked : together) {
        std::string keys;
        if (asked->keys > 0) {
          AppendNumber(asked->keys, &keys);
          keys.append(asked->payload);
        }
        AppendCall(asked->head, asked->keys > 0 ? keys : asked->payload, &message.heads);
      }
      for (const auto& [head, payload] : following) AppendCall(head, payload, &message.heads);
      bool sent = true;
      for (auto& [head, rows, payload] : changes) {
        if (rows != nullptr) sent = sent && EncodePayload(*rows, PoolForMessage(BytesOfBuffers(*rows))).Value(&payload).ok();
        if (message.full()) sent = sent && message.Write(writer.get()).ok();
        if (sent) AppendCall(head, std::move(payload), &message);
      }
      sent = sent && message.Write(writer.get()).ok();
      changes.clear();
      message = {};
      writer.reset();
      if (!sent) Cancel();
      lock->lock();
      if (!sent) break;
    }
    sending_ = false;
  }

  // False: it is a heartbeat, or the fetch was cancelled.
  bool TakeFetched(const CallAnswer& answer) {
    const std::lock_guard lock(mutex_);
    if (!fetches_.contains(answer.number)) return false;
    if (answer.outcome != kQuiet && answer.outcome != kPart) fetches_.erase(answer.number);
    NoteOwed();
    return true;
  }

  void TakeAnswer(const CallAnswer& answer, std::shared_ptr<arrow::Buffer> payload) {
    AskedRef asked;
    if (const std::lock_guard lock(mutex_); auto parked = parked_.extract(answer.number)) {
      asked = std::move(parked.mapped());
    } else {
      const auto found = sent_.find(answer.number);
      if (found == sent_.end()) return;
      asked = std::move(found->second);
      sent_.erase(found);
      unanswered_bytes_ -= std::ssize(asked->payload);
      NoteOwed();
      const auto owed = owed_.find(LineOf(asked->head));
      if (--owed->second == 0) owed_.erase(owed);
    }
    bool good = answer.outcome != kElsewhere;
    if (good && asked->table != nullptr) {
      auto rows = answer.outcome == kDone ? DecodePayload(std::move(payload), asked->table->rows) : arrow::Status::Invalid("no rows");
      good = rows.ok() && (*rows)->num_rows() == asked->keys;
      if (good) {
        for (const auto& column : (*rows)->column_data()) AddColumn(&asked->source, column);
        asked->rows = std::move(*rows);
      }
    }
    asked->answer = answer;
    asked->said = std::move(payload);
    const std::lock_guard lock(mutex_);
    Finish(asked, good ? Asked::kAnswered : Asked::kNotHere);
  }
  void Finish(const AskedRef& asked, Asked::State state) {
    if (!asked->tickets.empty() && !ended_) told_.push_back(asked);
    asked->state = state;
    answered_.insert(answered_.end(), asked->callers.begin(), asked->callers.end());
  }
  void Tell(std::unique_lock<std::mutex>* lock) { Caller::Tell(&answered_, lock); }
  template <typename T>
  std::shared_ptr<T> Share(const std::shared_ptr<T>& end) {
    const std::lock_guard lock(ends_mutex_);
    return end;
  }

  std::mutex ends_mutex_;  // for who takes these two at any time; nothing waits under it
  std::shared_ptr<arrow::flight::MetadataRecordBatchWriter> writer_;
  std::shared_ptr<arrow::flight::MetadataRecordBatchReader> reader_;
  static inline thread_local Haste haste_{};
  std::mutex mutex_;
  std::deque<AskedRef> waiting_;
  std::unordered_map<uint64_t, AskedRef> sent_, parked_;  // by their numbers
  std::unordered_set<uint64_t> fetches_;                    // the numbers of those that are open
  std::vector<std::pair<Call, std::string>> following_;     // fetches and parked calls that are not sent yet
  const Waking waking_ = std::make_shared<Waking::element_type>(0);
  std::atomic<int64_t> gathered_ = 0;            // calls that wait for these alone
  std::unordered_map<uint64_t, size_t> owed_;    // reads in flight, by line
  std::vector<CallerRef> answered_;              // They do not know it yet.
  std::vector<AskedRef> told_;                   // answered to somebody who does not wait
  std::vector<Change> outbox_;                   // not sent yet
  std::unordered_map<uint64_t, int64_t> changes_;  // the bytes of those without an answer, by their numbers
  std::atomic<uint64_t> last_change_sent_ = 0;
  std::atomic<int> holders_ = 0;
  std::atomic<int64_t> unanswered_bytes_ = 0;     // of changes, and of calls that were sent: the node may not have read them
  std::atomic<Clock::time_point> heard_{};        // when an answer came last, or the first that is owed was asked for
  std::atomic<Owed> owed_now_ = Owed::kNothing;
  uint64_t last_ = 0;
  bool sending_ = false, ended_ = false;
};

inline std::shared_ptr<CallStream> MakeCalls(const std::shared_ptr<arrow::ipc::RecordBatchWriter>& writer,
                                             std::shared_ptr<arrow::flight::MetadataRecordBatchReader> reader) {
  return std::make_shared<CallStream>(std::static_pointer_cast<arrow::flight::MetadataRecordBatchWriter>(writer), std::move(reader));
}

}  // namespace marble
