// Small writes of many callers on one stream: gathered, sent in order, and answered in order. The C++ half of _pipeline.pyx.
//
// Ownership: the reader and the writer of a stream are held from `Attach` to `Detach`.
// Thread safety: all methods of `Pipeline`; `Next` and what comes between `Attach` and `Detach` belong to one thread.
// Python's lock is not needed, and no mutex is held while anybody waits for the network.
// Invariants:
//  1. Writes leave in the order of their tickets. What was sent before goes out again before what was not, as it was.
//  2. What `sent_` holds has a number in its session; a number never changes while an attempt under it may take effect.
//  3. The thread that reads answers sends only while at most `kGatherAfter` are owed: the other end then reads without waiting.
//  4. No rows are let go with the mutex: memory of NumPy's is freed with Python's lock, and who has that may wait for the mutex.
#pragma once

#include <Python.h>

#include <algorithm>
#include <charconv>
#include <chrono>
#include <condition_variable>
#include <cstdint>
#include <deque>
#include <memory>
#include <mutex>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "arrow/api.h"
#include "arrow/flight/client.h"
#include "arrow/ipc/api.h"
#include "rows/entry_keys.hpp"
#include "threads/callers.hpp"
#include "net/flight_objects.hpp"
#include "rows/joined_columns.hpp"
#include "client/line_stream.hpp"
#include "rows/plain_table.hpp"

namespace marble {

// The server's word for "written": {"index": i, "term": t, "value": rows}, or a list of these, in just the form in which a node writes
// it (marble/transport/wire/acks.py). False: it says something else, or says it otherwise.
inline bool ParseAcks(std::string_view text, std::vector<uint64_t>* indexes) {
  const auto take = [&text](std::string_view expected) {
    if (text.substr(0, expected.size()) != expected) return false;
    text.remove_prefix(expected.size());
    return true;
  };
  const auto number = [&text](uint64_t* value) {
    const auto [end, error] = std::from_chars(text.data(), text.data() + text.size(), *value);
    if (error != std::errc() || *value > INT64_MAX) return false;
    text.remove_prefix(static_cast<size_t>(end - text.data()));
    return true;
  };
  const bool list = take("[");
  do {
    uint64_t index = 0, term = 0, value = 0;
    if (!take("{\"index\":") || !number(&index) || !take(",\"term\":") || !number(&term) || !take(",\"value\":") ||
        !number(&value) || !take("}")) {
      return false;
    }
    indexes->push_back(index);
  } while (list && take(","));
  return (!list || take("]")) && text.empty();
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

class Pipeline {
 public:
  static constexpr size_t kGatherAfter = 3;                // who owes so many answers is sent no more small writes,
                                                           // and who owes any, only when as many writes have gathered as it owes
  static constexpr std::chrono::milliseconds kLinger{500};  // a thread without a stream waits for the next write
  static constexpr int64_t kWritesMax = 1024;              // writes without an answer
  static constexpr int64_t kBytesMax = 64 * 1024 * 1024;   // the same in bytes; one alone may have more

  struct Message {
    uint64_t session = 0, sequence = 0;  // 0: it has none yet
    std::shared_ptr<arrow::RecordBatch> rows;
    int64_t bytes = 0;
    double deadline = 0;
    bool open = false;  // an attempt may have taken effect, or may do so still
    std::vector<uint64_t> tickets;   // of all its writes,
    std::vector<CallerRef> callers;  // and in the same places who blocks for them, if anybody
  };
  struct Answer {
    std::vector<uint64_t> tickets;
    uint64_t index;
  };
  enum class Event { kAnswers, kOpen, kEnded, kClosed, kRests };

  std::shared_ptr<const KeyCodec> codec;  // Of the rows, before the first comes; null: their keys do not matter.

  static double Now() { return std::chrono::duration<double>(std::chrono::steady_clock::now().time_since_epoch()).count(); }

  // Room for a write of `bytes`, waited for in slices: 1 there is some, 0 not yet, -1 the stream closes.
  int WaitForRoom(int64_t bytes, double slice_s) {
    std::unique_lock lock(mutex_);
    if (const auto shared = slice_s > 0 ? shared_ : nullptr) {
      // Answers to what is held back would not come.
      lock.unlock();
      shared->Flush();
      lock.lock();
    }
    const auto room = [&] {
      return closing_ || count_ == 0 || (count_ < kWritesMax && bytes_ + bytes <= kBytesMax);
    };
    ++crowd_;
    const bool found = room() || (slice_s > 0 && room_.wait_for(lock, std::chrono::duration<double>(slice_s), room));
    --crowd_;
    return closing_ ? -1 : found;
  }

  CallerRef NewCaller(double patience_s) const { return std::make_shared<Caller>(waking_, patience_s); }
  // Takes a write in and returns its ticket; 0 if the stream closes. `caller`: who blocks for it; null: nobody.
  uint64_t Add(std::shared_ptr<arrow::RecordBatch> rows, int64_t bytes, double deadline, CallerRef caller) {
    const std::lock_guard lock(mutex_);
    if (closing_) return 0;
    const uint64_t ticket = ++last_ticket_;
    waiting_.push_back({std::move(rows), bytes, ticket, deadline, std::move(caller)});
    ++count_;
    bytes_ += bytes;
    if (!attached_) work_.notify_one();
    return ticket;
  }
  // The write of `caller` is told of as if nobody had blocked for it. False: it has ended.
  bool Abandon(Caller* caller) {
    const std::lock_guard lock(mutex_);
    if (caller->write == Caller::Write::kDecided) return false;
    caller->write = Caller::Write::kAbandoned;
    return true;
  }
  // Whether `Send` would do anything.
  bool MaySend() {
    const std::lock_guard lock(mutex_);
    return !sending_ && CanSend(false);
  }
  int64_t unanswered_bytes() {
    const std::lock_guard lock(mutex_);
    return bytes_;
  }
  // Sends what may go now, for whoever has added something.
  void Send() {
    std::unique_lock lock(mutex_);
    SendAll(&lock, false);
    EndIfDone();
  }

  // -- the stream's own thread ---------------------------------------------------------------------------------------

  // Reads answers until there is something to do.
  Event Next() {
    std::unique_lock lock(mutex_);
    while (true) {
      if (!answers_.empty()) return Event::kAnswers;
      if (ended_) return Event::kEnded;
      if (attached_ && shared_ == nullptr) {
        Read(&lock);
      } else if (attached_ && !closing_) {
        return Event::kRests;
      } else if (attached_) {
        work_.wait(lock);  // Others read the last answers.
      } else if (!waiting_.empty() || !again_.empty()) {
        return Event::kOpen;
      } else if (closing_) {
        return Event::kClosed;
      } else if (work_.wait_for(lock, kLinger) == std::cv_status::timeout) {
        return Event::kRests;
      }
    }
  }
  // Whether others read its answers, and nothing is left to do for a thread of its own until its line ends.
  bool rests() {
    const std::lock_guard lock(mutex_);
    return attached_ && shared_ != nullptr && !ended_ && !closing_;
  }
  // Whether nothing is left to do for a thread of its own until the next write, with or without a line.
  bool idle() {
    const std::lock_guard lock(mutex_);
    return count_ == 0 && answers_.empty() && (!attached_ || shared_ != nullptr) && !closing_;
  }
  // For those who do not block. Who does goes on from now, and not before those before him have their answers.
  std::vector<Answer> TakeAnswers() {
    std::unique_lock lock(mutex_);
    auto answers = std::exchange(answers_, {});
    TellCallers(&lock);
    return answers;
  }

  void Attach(std::shared_ptr<arrow::ipc::RecordBatchWriter> writer,
              std::shared_ptr<arrow::flight::MetadataRecordBatchReader> reader, uint64_t session, uint64_t sequence,
              int64_t gather_max) {
    std::unique_lock lock(mutex_);
    writer_ = std::static_pointer_cast<arrow::flight::MetadataRecordBatchWriter>(std::move(writer));
    reader_ = std::move(reader);
    Begin(&lock, session, sequence, gather_max);
  }
  // The same with a line of a stream that others use, too, for entries of `kind` about `table` of `group`. Who reads from that stream tells what it brings.
  void AttachTo(std::shared_ptr<LineStream> stream, uint64_t line, uint32_t kind, uint32_t group, uint32_t table, uint64_t session,
                uint64_t sequence, int64_t gather_max) {
    std::unique_lock lock(mutex_);
    shared_ = std::move(stream);
    place_ = {line, 0, 0, group, table, 0, 1};
    kind_ = kind;
    Begin(&lock, session, sequence, gather_max);
  }
  // So many more writes are durable, at these indexes. False: `TakeAnswers` is to follow.
  bool Hear(const std::vector<uint64_t>& indexes) {
    std::unique_lock lock(mutex_);
    last_heard_ = Now();
    if (indexes.size() > sent_.size()) {
      Cancel();
      return true;
    }
    TakeAnswers(&lock, indexes);
    return answers_.empty();
  }
  // The line has ended. `refused`: nothing of what has no answer was done, nor will be.
  void EndLine(bool refused) {
    const std::lock_guard lock(mutex_);
    ended_ = true;
    refused_ = refused;
    work_.notify_all();
  }
  bool refused() {
    const std::lock_guard lock(mutex_);
    return refused_;
  }
  // Ends the stream as soon as it has answered, so that another one is opened.
  void Renew() {
    const std::lock_guard lock(mutex_);
    if (!attached_ || shared_ != nullptr) return;
    renews_ = true;
    EndIfDone();
  }
  // The stream is to take no more: what it owes, in order. `last`: what it said that was no plain answer, if anything.
  std::vector<Message> Detach(std::shared_ptr<arrow::Buffer>* last, arrow::Status* why, uint64_t* sequence) {
    std::unique_lock lock(mutex_);
    attached_ = false;
    sent_all_.wait(lock, [&] { return !sending_; });
    ended_ = false;
    *last = std::exchange(odd_, nullptr);
    *why = std::exchange(why_, arrow::Status::OK());
    *sequence = sequence_;
    std::vector<Message> owed(std::make_move_iterator(sent_.begin()), std::make_move_iterator(sent_.end()));
    sent_.clear();
    writer_ = nullptr;
    reader_ = nullptr;
    shared_ = nullptr;
    return owed;
  }
  // These go out first in the next stream, in order.
  void PutBack(std::vector<Message> messages) {
    const std::lock_guard lock(mutex_);
    again_.insert(again_.begin(), std::make_move_iterator(messages.begin()), std::make_move_iterator(messages.end()));
  }
  // Everything that is in no stream, in order, each write alone.
  std::vector<Message> TakeWaiting() {
    const std::lock_guard lock(mutex_);
    std::vector<Message> found(std::make_move_iterator(again_.begin()), std::make_move_iterator(again_.end()));
    again_.clear();
    for (Write& write : waiting_) found.push_back({0, 0, std::move(write.rows), write.bytes, write.deadline, false, {write.ticket}, {write.caller}});
    waiting_.clear();
    return found;
  }
  // When the first of what waits for a stream must have its answer.
  double FirstDeadline() {
    const std::lock_guard lock(mutex_);
    return !again_.empty() ? again_.front().deadline : !waiting_.empty() ? waiting_.front().deadline : Now();
  }
  // `message` has its answer, or its error (index 0). Returns the tickets of those who do not block.
  std::vector<uint64_t> Settle(const Message& message, uint64_t index) {
    std::unique_lock lock(mutex_);
    auto others = Leave(message, index);
    TellCallers(&lock);
    return others;
  }
  // Waits, without a stream, until `seconds` have passed or there is no use in waiting.
  void Pause(double seconds) {
    std::unique_lock lock(mutex_);
    work_.wait_for(lock, std::chrono::duration<double>(seconds),
                   [&] { return aborted_ || (closing_ && waiting_.empty() && again_.empty()); });
  }

  // -- any thread ----------------------------------------------------------------------------------------------------

  // No more is taken. What waits still goes out, unless `abort`.
  void Close(bool abort) {
    std::unique_lock lock(mutex_);
    closing_ = true;
    aborted_ |= abort;
    if (abort) Cancel();
    room_.notify_all();
    work_.notify_all();
    if (!abort) {
      SendAll(&lock, false);
      EndIfDone();
    }
  }
  void CancelStream() {
    const std::lock_guard lock(mutex_);
    Cancel();
  }
  bool aborted() {
    const std::lock_guard lock(mutex_);
    return aborted_;
  }
  struct Debt {
    bool any;         // whether an open stream owes answers
    double deadline;  // of the first
    double heard;     // when the last answer came, or the first of these was sent
    int64_t bytes;    // of what has none
  };
  Debt Owed() {
    const std::lock_guard lock(mutex_);
    Debt debt{attached_ && !sent_.empty(), 0, last_heard_, 0};
    if (debt.any) debt.deadline = sent_.front().deadline;
    for (const Message& message : sent_) debt.bytes += message.bytes;
    return debt;
  }

 private:
  struct Write {
    std::shared_ptr<arrow::RecordBatch> rows;
    int64_t bytes;
    uint64_t ticket;
    double deadline;
    CallerRef caller;
  };

  void Begin(std::unique_lock<std::mutex>* lock, uint64_t session, uint64_t sequence, int64_t gather_max) {
    session_ = session;
    sequence_ = sequence;
    gather_max_ = gather_max;
    attached_ = true;
    ended_ = refused_ = renews_ = false;
    last_heard_ = Now();
    SendAll(lock, false);
    EndIfDone();
  }

  // `reads`: the thread asks that reads answers.
  bool CanSend(bool reads) const {
    if (!attached_ || ended_ || renews_) return false;
    if (sent_.size() < kGatherAfter) {
      // Each message costs three nodes the same, however much is in it.
      const auto gathered = static_cast<int64_t>(waiting_.size());
      const bool enough = gather_max_ == 0 || closing_ || gathered >= (sent_.empty() ? 0 : count_ - gathered) + *waking_;
      return !again_.empty() || (!waiting_.empty() && (enough || waiting_.front().bytes > kSharingBytesMax));
    }
    if (reads) return false;
    if (!again_.empty()) return true;
    return !waiting_.empty() && (gather_max_ == 0 || waiting_.front().bytes > kSharingBytesMax);
  }

  void SendAll(std::unique_lock<std::mutex>* lock, bool reads) {
    if (sending_) return;
    while (CanSend(reads)) {
      sending_ = true;
      if (again_.empty()) {
        std::vector<Write> fresh = Gather();
        lock->unlock();
        std::vector<Message> joined = Join(&fresh);
        lock->lock();
        waiting_.insert(waiting_.begin(), std::make_move_iterator(fresh.begin()), std::make_move_iterator(fresh.end()));
        std::ranges::move(joined, std::back_inserter(again_));
      }
      if (ended_) {
        sending_ = false;
        break;
      }
      Message message = std::move(again_.front());
      again_.pop_front();
      if (message.sequence == 0) {
        message.session = session_;
        message.sequence = ++sequence_;
      }
      if (sent_.empty()) last_heard_ = Now();
      PartWrite place = place_;
      place.session = message.session;
      place.sequence = message.sequence;
      place_.begins = 0;
      auto rows = message.rows;
      const auto writer = writer_;
      const auto shared = shared_;
      sent_.push_back(std::move(message));
      lock->unlock();
      const arrow::Status status = shared != nullptr ? shared->Write(place, kind_, rows) : writer->WriteWithMetadata(*rows, Stamp(place));
      rows = nullptr;
      lock->lock();
      sending_ = false;
      if (!status.ok()) {
        // Part of it may have left. The thread that reads sees the stream end, and says so.
        Cancel();
        break;
      }
    }
    sent_all_.notify_all();
  }

  static std::shared_ptr<arrow::Buffer> Stamp(const PartWrite& write) {
    return arrow::Buffer::FromString("{\"session\":" + std::to_string(write.session) + ",\"sequence\":" + std::to_string(write.sequence) +
                                     "}");
  }

  // Takes the writes that may become one message.
  std::vector<Write> Gather() {
    const int64_t limit = std::min(gather_max_, kSharedBytesMax);
    std::vector<Write> taken;
    int64_t bytes = 0;
    do {
      bytes += waiting_.front().bytes;
      taken.push_back(std::move(waiting_.front()));
      waiting_.pop_front();
    } while (!waiting_.empty() && bytes + waiting_.front().bytes <= limit && taken.front().bytes <= kSharingBytesMax &&
             waiting_.front().bytes <= kSharingBytesMax);
    return taken;
  }

  // Makes one message of `writes`, or as few as their keys allow; leaves those in it that have no room there.
  std::vector<Message> Join(std::vector<Write>* writes) const {
    std::shared_ptr<arrow::RecordBatch> rows;
    std::vector<Message> messages;
    auto write = writes->begin();
    int64_t first = 0;
    for (const size_t count : Plan(*writes, &rows)) {
      Message& message = messages.emplace_back();
      message.rows = write->rows;
      message.deadline = write->deadline;
      int64_t length = 0;
      for (size_t i = 0; i < count; ++i, ++write) {
        length += write->rows->num_rows();
        message.bytes += write->bytes;
        message.deadline = std::min(message.deadline, write->deadline);
        message.tickets.push_back(write->ticket);
        message.callers.push_back(std::move(write->caller));
      }
      if (count > 1) message.rows = length == rows->num_rows() ? rows : rows->Slice(first, length);
      first += length;
    }
    writes->erase(writes->begin(), write);
    return messages;
  }
  // How many of `writes` go into each message. Where that is more than one, `rows` has those of all.
  std::vector<size_t> Plan(const std::vector<Write>& writes, std::shared_ptr<arrow::RecordBatch>* rows) const {
    if (writes.size() == 1) return {1};
    arrow::RecordBatchVector parts;
    std::vector<int64_t> lengths;
    int64_t bytes = 0;
    for (const Write& write : writes) {
      if (!write.rows->schema()->Equals(*writes.front().rows->schema())) return {1};
      parts.push_back(write.rows);
      lengths.push_back(write.rows->num_rows());
      bytes += write.bytes;
    }
    if (!CopyBatches(parts, PoolForMessage(bytes)).Value(rows).ok() || !FitsEntry(**rows)) return {1};
    if (codec == nullptr) return {writes.size()};
    return WritesPerEntry(*codec, **rows, lengths).ValueOr(std::vector<size_t>{1});
  }
  // Many columns of few rows: each write alone may be an entry, all together perhaps not.
  bool FitsEntry(const arrow::RecordBatch& rows) const {
    const int64_t limit = std::min(gather_max_, kSharedBytesMax);
    int64_t size = BytesOfBuffers(rows) + OverheadMax(rows);
    return size <= limit || (arrow::ipc::GetRecordBatchSize(rows, &size).ok() && size <= limit);
  }

  void Read(std::unique_lock<std::mutex>* lock) {
    const auto reader = reader_;
    lock->unlock();
    auto chunk = reader->Next();
    lock->lock();
    if (ended_) return;  // This end has cancelled it.
    last_heard_ = Now();
    if (!chunk.ok() || chunk->app_metadata == nullptr) {
      why_ = chunk.status();
      ended_ = true;
      return;
    }
    const auto& said = *chunk->app_metadata;
    std::vector<uint64_t> indexes;
    const bool plain = ParseAcks({reinterpret_cast<const char*>(said.data()), static_cast<size_t>(said.size())}, &indexes);
    if (!plain || indexes.size() > sent_.size()) {
      odd_ = chunk->app_metadata;
      ended_ = true;
      return;
    }
    TakeAnswers(lock, indexes);
    SendAll(lock, true);
    EndIfDone();
  }
  void TakeAnswers(std::unique_lock<std::mutex>* lock, const std::vector<uint64_t>& indexes) {
    arrow::RecordBatchVector written;
    for (const uint64_t index : indexes) {
      auto tickets = Leave(sent_.front(), index);
      written.push_back(std::move(sent_.front().rows));
      sent_.pop_front();
      if (!tickets.empty()) answers_.push_back({std::move(tickets), index});
    }
    if (answers_.empty()) TellCallers(lock);
    lock->unlock();
    written.clear();
    lock->lock();
  }
  void TellCallers(std::unique_lock<std::mutex>* lock) { Caller::Tell(&answered_, lock); }

  // `message` is on its way no more; returns who does not block.
  std::vector<uint64_t> Leave(const Message& message, uint64_t index) {
    count_ -= static_cast<int64_t>(message.tickets.size());
    bytes_ -= message.bytes;
    if (crowd_ > 0) room_.notify_all();
    std::vector<uint64_t> others;
    for (size_t i = 0; i < message.tickets.size(); ++i) {
      const CallerRef& caller = message.callers[i];
      if (caller == nullptr || caller->write == Caller::Write::kAbandoned) {
        others.push_back(message.tickets[i]);
      } else {
        caller->write = Caller::Write::kDecided;
        answered_.emplace_back(caller)->index = index;
      }
    }
    return others;
  }

  // Ends a stream that is to take no more, once it owes nothing. The server's word for that is not waited for: nobody watches a stream without debts.
  void EndIfDone() {
    const bool last = renews_ || (closing_ && waiting_.empty() && again_.empty());
    if (!last || !attached_ || ended_ || sending_ || !sent_.empty()) return;
    ended_ = true;
    if (shared_ == nullptr) Cancel();
    work_.notify_all();
  }

  void Cancel() {
    if (shared_ != nullptr) shared_->Cancel();
    if (reader_ != nullptr) static_cast<arrow::flight::FlightStreamReader*>(reader_.get())->Cancel();
  }

  std::mutex mutex_;
  std::condition_variable work_, room_, sent_all_;
  std::deque<Write> waiting_;   // never sent
  std::deque<Message> again_;   // next to go: sent in an earlier stream, or just joined
  std::deque<Message> sent_;    // the open stream owes their answers
  std::vector<Answer> answers_;
  const Waking waking_ = std::make_shared<Waking::element_type>(0);
  std::vector<CallerRef> answered_;  // They do not know it yet.
  std::shared_ptr<arrow::flight::MetadataRecordBatchWriter> writer_;
  std::shared_ptr<arrow::flight::MetadataRecordBatchReader> reader_;
  std::shared_ptr<LineStream> shared_;  // in the place of both
  PartWrite place_{};                     // for what goes there,
  uint32_t kind_ = 0;                     // and of which kind that is
  std::shared_ptr<arrow::Buffer> odd_;
  arrow::Status why_;
  uint64_t last_ticket_ = 0, session_ = 0, sequence_ = 0;
  int64_t count_ = 0, bytes_ = 0, gather_max_ = 0;
  int crowd_ = 0;
  double last_heard_ = 0;
  bool attached_ = false, ended_ = false, sending_ = false, closing_ = false, aborted_ = false;
  bool refused_ = false, renews_ = false;
};

}  // namespace marble
