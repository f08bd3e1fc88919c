// One client's calls to this node, all on one stream, whatever they are about.
//
// Plain writes and deletes come in lines (`WriteLines`); what else changes something goes into the log as it came (`CalledChanges`). What these cannot judge is
// Python's, which takes all that one message brings at once, and answers when it likes.
//
// A look-up is answered without Python: the group's leader asks the others whether they still follow it (`Replicator::Ask`), and the rows come from a
// table as it was published last. Python is asked for that table when it may lack something.
//
// Who follows tables is answered when they have changed (`FollowedTables`).
//
// Ownership: the stream's state is `Serve`'s. Tables that are kept for look-ups are let go of when none come for a while.
// Thread safety: `Serve` has two threads, one that takes in and one that answers; `Stop` is for any.
// Invariants:
//  1. A look-up is answered from a state that has all that was committed when it came, and only if its leader was confirmed after that.
//  2. Each call has one answer, in any order. Without one its client asks elsewhere.
#pragma once

#include <algorithm>
#include <atomic>
#include <chrono>
#include <condition_variable>
#include <deque>
#include <map>
#include <memory>
#include <mutex>
#include <numeric>
#include <string>
#include <thread>
#include <utility>
#include <vector>

#include "arrivals.hpp"
#include "called_changes.hpp"
#include "calls.hpp"
#include "followed_tables.hpp"
#include "key_decode.hpp"
#include "lsm.hpp"
#include "write_lines.hpp"

namespace marble {

// A table as it was after entry `index`; without a reader Python looks its rows up.
struct PresentTable {
  bool known = false;  // false: it is not to be read here
  uint64_t index = 0;
  std::shared_ptr<const LsmReader> reader;
};
struct FoundRows {
  uint64_t index = 0;
  std::shared_ptr<RecordBatch> rows;  // null: ask elsewhere
};

// Python's part; each takes its lock.
struct CallsCallbacks {
  void* self;
  // Null: calls about this table are not answered here.
  Replicator* (*open)(void* self, uint32_t group, uint32_t table);
  // As it is after entry `index`, or after a later one.
  PresentTable (*present)(void* self, uint32_t group, uint32_t table, uint64_t index);
  FoundRows (*find)(void* self, uint32_t group, uint32_t table, const std::shared_ptr<Buffer>& keys, uint64_t index);
  CalledChanges::Open open_changed;
  FollowedTables::Open open_followed;
  // Takes what others have left; `Tell` answers it.
  void (*take)(void* self, const std::vector<std::pair<Call, std::shared_ptr<Buffer>>>& calls);
};

class ClientCalls {
 public:
  ClientCalls(CallsCallbacks callbacks, LineCallbacks lines)
      : callbacks_(callbacks),
        lines_(lines, &bell_),
        changes_(callbacks.self, callbacks.open_changed, &bell_),
        followed_(callbacks.self, callbacks.open_followed, &bell_) {}

  // Takes calls until the client ends the stream, and answers them. Raises what is wrong with a message.
  Status Serve(StreamReader* reader, StreamWriter* writer) {
    CallMessage hello;
    AppendCall(CallAnswer{kHello, 0, kDone, 0, 0}, "", &hello.heads);
    if (!writer->Begin(BytesSchema()).ok() || !hello.Write(writer).ok()) return Status::OK();  // It has gone.
    std::thread answering;
    try {
      answering = std::thread([&] { Answer(writer); });
    } catch (const std::system_error& error) {
      return Status::IOError("no thread can be begun: ", error.what());
    }
    Status status;
    for (bool open = true; open && status.ok() && !ended_;) {
      std::vector<arrow::flight::FlightStreamChunk> messages;
      open = ReadArrived(reader, &messages);
      std::vector<std::pair<Call, std::shared_ptr<Buffer>>> calls;
      for (const auto& each : messages) status &= ReadCalls(each.app_metadata, each.data, &calls);
      if (status.ok()) Take(std::move(calls));
    }
    done_ = true;
    bell_.Ring();
    answering.join();
    lines_.FinishWriting();
    for (const auto& [place, table] : tables_) {
      if (table->replicator != nullptr) table->replicator->EndReads(&bell_);
    }
    return status;
  }
  // The answer to a call that Python took. Any thread; waits for nobody.
  void Tell(const CallAnswer& answer, std::string_view payload) {
    {
      const std::lock_guard lock(told_mutex_);
      AppendCall(answer, payload, &told_);
    }
    bell_.Ring();
  }
  // The client is to begin anew, here or elsewhere.
  void Stop() {
    stopping_ = true;
    bell_.Ring();
  }

 private:
  static constexpr size_t kOpenMax = 1024;              // calls without an answer
  static constexpr auto kIdle = std::chrono::seconds(1);
  static constexpr auto kUnconfirmedMax = std::chrono::seconds(1);  // Then the core is asked, whose reads have a deadline of their own.

  struct Table {
    uint32_t group, id;
    Replicator* replicator;  // null: it is not here
    PresentTable present;    // the answering thread's
  };
  struct LookUp {
    uint64_t number;
    Table* table;
    Replicator::Read read;
    std::shared_ptr<Buffer> keys;
  };

  void Take(std::vector<std::pair<Call, std::shared_ptr<Buffer>>> calls) {
    std::vector<Replicator*> groups, changed;
    std::vector<std::pair<Call, std::shared_ptr<Buffer>>> others;
    std::vector<LineWrite> writes;
    int64_t bytes = 0;
    for (auto& [call, payload] : calls) {
      if (call.kind == kWrite || call.kind == kDelete) {
        const PartWrite place{call.number, call.session, call.sequence, call.group, call.table, 0, call.begins == 1};
        bytes += payload->size();
        writes.push_back({place, call.kind, nullptr, std::move(payload)});
        continue;
      }
      if (call.kind == kFollow) {
        followed_.Take(call, *payload);
        continue;
      }
      if (call.kind != kGet) {
        Replicator* group = changes_.Take(call, payload);
        if (group == nullptr) {
          others.emplace_back(call, std::move(payload));
        } else if (std::find(changed.begin(), changed.end(), group) == changed.end()) {
          changed.push_back(group);
        }
        continue;
      }
      LookUp look_up{call.number, Find(call.group, call.table), {}, std::move(payload)};
      Replicator* group = look_up.table->replicator;
      if (group == nullptr || !group->BeginRead(&bell_, &look_up.read)) {
        Tell(CallAnswer{call.number, 0, kElsewhere, 0, 0}, "");
        continue;
      }
      if (std::find(groups.begin(), groups.end(), group) == groups.end()) groups.push_back(group);
      std::unique_lock lock(mutex_);
      if (open_.size() >= kOpenMax) {
        // Those that are open may all be of these calls, for which nobody has asked yet.
        lock.unlock();
        GroupTurns::Ask(groups);
        lock.lock();
        room_.wait(lock, [&] { return open_.size() < kOpenMax || ended_; });
      }
      // What asks nobody is confirmed already, and others may have asked for it since it began.
      if (group->StateOf(look_up.read) != Replicator::ReadState::kWaits) bell_.Ring();
      open_.push_back(std::move(look_up));
    }
    GroupTurns::Ask(groups);
    if (!changed.empty()) {
      GroupTurns::GoOn(changed);
      GroupTurns::Sync(changed);
    }
    if (!others.empty()) callbacks_.take(callbacks_.self, others);
    if (!writes.empty()) lines_.Take(writes, bytes);
  }

  Table* Find(uint32_t group, uint32_t id) {
    const auto found = tables_.find({group, id});
    if (found != tables_.end()) return found->second.get();
    auto table = std::make_unique<Table>(Table{group, id, callbacks_.open(callbacks_.self, group, id), {}});
    return (tables_[{group, id}] = std::move(table)).get();
  }

  void Answer(StreamWriter* writer) {
    std::vector<Table*> used;
    while (!stopping_) {
      if (!bell_.WaitFor(kIdle)) {
        // Else old files and memtables would stay for as long as the client is connected.
        for (Table* table : used) table->present = {};
        used.clear();
      }
      const bool done = done_;  // first: nothing comes after it
      CallMessage message;
      {
        const std::lock_guard lock(told_mutex_);
        message.heads.swap(told_);
      }
      std::vector<PartAnswer> written;
      bool owes = lines_.TakeAnswers(&written);
      owes |= changes_.TakeAnswers(&message.heads);
      for (const auto& [line, index] : written) AppendCall(CallAnswer{line, index, kWritten, 0, 0}, "", &message.heads);
      bool told = true;
      for (const LookUp& each : TakeReady()) {
        if (message.full()) told = told && message.Write(writer).ok();
        AnswerOne(each, &message);
        if (std::find(used.begin(), used.end(), each.table) == used.end()) used.push_back(each.table);
      }
      for (auto& [answer, payload] : followed_.TakeAnswers()) {
        if (message.full()) told = told && message.Write(writer).ok();
        if (payload == nullptr) {
          AppendCall(answer, "", &message.heads);
        } else {
          AppendCall(answer, std::move(payload), &message);
        }
      }
      if (!message.empty()) told = told && message.Write(writer).ok();
      if (!told) break;
      // What one message may tell of a line has an end.
      if (!written.empty()) bell_.Ring();
      const std::lock_guard lock(mutex_);
      if (done && !owes && written.empty() && open_.empty()) break;
    }
    lines_.End();
    changes_.End();
    followed_.End();
    if (stopping_) {
      CallMessage message;
      AppendCall(CallAnswer{kHello, 0, kElsewhere, 0, 0}, "", &message.heads);
      (void)message.Write(writer);
    }
    const std::lock_guard lock(mutex_);
    ended_ = true;
    room_.notify_all();
  }

  // The look-ups that wait for nobody any more.
  std::vector<LookUp> TakeReady() {
    std::vector<LookUp> ready;
    const std::lock_guard lock(mutex_);
    const auto late = std::chrono::steady_clock::now() - kUnconfirmedMax;
    for (auto each = open_.begin(); each != open_.end();) {
      if (each->read.came < late) each->table->replicator->GiveUp(each->read);
      const auto state = each->table->replicator->StateOf(each->read);
      if (state == Replicator::ReadState::kWaits) {
        ++each;
        continue;
      }
      if (state == Replicator::ReadState::kLost) {
        each->keys = nullptr;
      } else {
        each->table->replicator->CountRead(each->read);
      }
      ready.push_back(std::move(*each));
      each = open_.erase(each);
    }
    if (!ready.empty()) room_.notify_all();
    return ready;
  }

  void AnswerOne(const LookUp& look_up, CallMessage* message) {
    const auto found = look_up.keys == nullptr ? FoundRows{} : LookUpRows(look_up);
    const auto payload = found.rows == nullptr ? Status::Invalid("no rows") : EncodePayload(*found.rows);
    if (!payload.ok()) return AppendCall(CallAnswer{look_up.number, 0, kElsewhere, 0, 0}, "", &message->heads);
    AppendCall(CallAnswer{look_up.number, found.index, kDone, 0, 0}, *payload, message);
  }
  FoundRows LookUpRows(const LookUp& look_up) {
    Table* table = look_up.table;
    if (!table->present.known || table->present.index < look_up.read.index) {
      table->present = callbacks_.present(callbacks_.self, table->group, table->id, look_up.read.index);
      if (!table->present.known) return {};
    }
    if (table->present.reader == nullptr) {
      return callbacks_.find(callbacks_.self, table->group, table->id, look_up.keys, look_up.read.index);
    }
    std::shared_ptr<RecordBatch> rows;
    // What goes wrong here is told by the other way.
    return Get(*table->present.reader, *look_up.keys, &rows).ok() ? FoundRows{table->present.index, std::move(rows)} : FoundRows{};
  }

 public:
  // One row for each of these keys; where there is none, all columns are null.
  static Status Get(const LsmReader& reader, const Buffer& payload, std::shared_ptr<RecordBatch>* out) {
    std::vector<std::string> encoded;
    std::shared_ptr<RecordBatch> keys, rows;
    std::shared_ptr<arrow::Array> found;
    ARROW_RETURN_NOT_OK(ReadKeys(payload, &encoded));
    const Layout& layout = *reader.layout();
    ARROW_RETURN_NOT_OK(KeyDecoder::DecodeBatch(*layout.codec, encoded, &keys));
    std::vector<int> columns(static_cast<size_t>(layout.schema->num_fields()));
    std::iota(columns.begin(), columns.end(), 0);
    ARROW_RETURN_NOT_OK(reader.GetMany(*keys, columns, &rows, &found));
    auto arrays = rows->column_data();
    for (const int column : layout.key) {
      auto key = arrays[static_cast<size_t>(column)]->Copy();
      key->buffers[0] = found->data()->buffers[1];
      key->null_count = arrow::kUnknownNullCount;
      arrays[static_cast<size_t>(column)] = std::move(key);
    }
    *out = RecordBatch::Make(rows->schema(), rows->num_rows(), std::move(arrays));
    return Status::OK();
  }

 private:
  const CallsCallbacks callbacks_;
  Bell bell_;
  WriteLines lines_;
  CalledChanges changes_;
  FollowedTables followed_;
  std::atomic<bool> done_ = false, stopping_ = false;
  std::map<std::pair<uint32_t, uint32_t>, std::unique_ptr<Table>> tables_;  // the reader's
  std::mutex mutex_;  // taken before a group's, never after it
  std::condition_variable room_;
  std::deque<LookUp> open_;
  std::atomic<bool> ended_ = false;  // nothing is answered any more
  std::mutex told_mutex_;  // nobody who has it asks for another
  std::string told_;       // answers that are ready to leave
};

}  // namespace marble
