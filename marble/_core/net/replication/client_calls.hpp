// One client's calls to this node, all on one stream, whatever they are about.
//
// Plain writes and deletes come in lines (`WriteLines`); what else changes something goes into the log as it came (`CalledChanges`). What these cannot judge is
// Python's, which takes all that one message brings at once, and answers when it likes.
//
// Reads are answered beside the log (`CalledReads`). Subscriptions to changes are Python's (marble/server/change_calls.py).
//
// Ownership: the stream's state is `Serve`'s.
// Thread safety: `Serve` has two threads, one that takes in and one that answers; `Stop` is for any.
// Invariant: each call has one answer, in any order. Without one its client asks elsewhere.
#pragma once

#include <algorithm>
#include <atomic>
#include <memory>
#include <mutex>
#include <string>
#include <thread>
#include <utility>
#include <vector>

#include "threads/arrivals.hpp"
#include "net/replication/called_changes.hpp"
#include "net/replication/called_reads.hpp"
#include "net/calls.hpp"
#include "net/replication/write_lines.hpp"

namespace marble {

// Python's part; each takes its lock.
struct CallsCallbacks {
  void* self;
  CalledChanges::Open open_changed;
  // Takes what others have left; `Tell` answers it.
  void (*take)(void* self, const std::vector<std::pair<Call, std::shared_ptr<Buffer>>>& calls);
};

class ClientCalls {
 public:
  ClientCalls(CallsCallbacks callbacks, LineCallbacks lines, ReadCallbacks reads)
      : callbacks_(callbacks),
        lines_(lines, &bell_),
        reads_(reads, &bell_),
        changes_(callbacks.self, callbacks.open_changed, &bell_) {}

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
      // Rights may have ended, and who answers may still wait for the client to read.
      if (status.ok() && !stopping_) Take(std::move(calls));
    }
    done_ = true;
    bell_.Ring();
    answering.join();
    lines_.FinishWriting();
    reads_.Leave();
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
  // Queues an answer to a subscriber, in order and without copying `payload`, whose size is a multiple of 8. Any thread; never blocks.
  void TellChanges(const CallAnswer& answer, std::shared_ptr<Buffer> payload) {
    unsent_bytes_ += payload->size();
    {
      const std::lock_guard lock(told_mutex_);
      feed_.emplace_back(answer, std::move(payload));
    }
    bell_.Ring();
  }
  int64_t unsent_bytes() const { return unsent_bytes_; }
  // The client is to begin anew, here or elsewhere.
  void Stop() {
    stopping_ = true;
    bell_.Ring();
  }

 private:
  using Answers = std::vector<std::pair<CallAnswer, std::shared_ptr<Buffer>>>;

  void Take(std::vector<std::pair<Call, std::shared_ptr<Buffer>>> calls) {
    std::vector<Replicator*> changed;
    std::vector<std::pair<Call, std::shared_ptr<Buffer>>> others;
    std::vector<LineWrite> writes;
    int64_t bytes = 0;
    for (auto& [call, payload] : calls) {
      if (call.kind == kWrite || call.kind == kDelete) {
        const PartWrite place{call.number, call.session, call.sequence, call.group, call.table, 0, call.begins == 1};
        bytes += payload->size();
        writes.push_back({place, call.kind, nullptr, std::move(payload)});
      } else if (IsRead(call)) {
        if (!reads_.Take(call, std::move(payload))) Tell(CallAnswer{call.number, 0, kElsewhere, 0, 0}, "");
      } else if (Replicator* group = changes_.Take(call, payload); group == nullptr) {
        others.emplace_back(call, std::move(payload));
      } else if (std::find(changed.begin(), changed.end(), group) == changed.end()) {
        changed.push_back(group);
      }
    }
    reads_.Ask();
    if (!changed.empty()) {
      GroupTurns::GoOn(changed);
      GroupTurns::Sync(changed);
    }
    if (!others.empty()) callbacks_.take(callbacks_.self, others);
    if (!writes.empty()) lines_.Take(writes, bytes);
  }

  void Answer(StreamWriter* writer) {
    while (!stopping_) {
      bell_.WaitFor(CalledReads::kKept);
      const bool done = done_;  // first: nothing comes after it
      CallMessage message;
      Answers feed;
      {
        const std::lock_guard lock(told_mutex_);
        message.heads.swap(told_);
        feed.swap(feed_);
      }
      std::vector<PartAnswer> written;
      bool owes = lines_.TakeAnswers(&written);
      owes |= changes_.TakeAnswers(&message.heads);
      for (const auto& [line, index] : written) AppendCall(CallAnswer{line, index, kWritten, 0, 0}, "", &message.heads);
      bool told = true;
      const auto tell = [&](const CallAnswer& answer, std::shared_ptr<Buffer> payload) {
        if (message.full()) told = told && message.Write(writer).ok();
        if (payload == nullptr) return AppendCall(answer, "", &message.heads);
        AppendCall(answer, std::move(payload), &message);
      };
      owes |= reads_.Answer(tell);
      for (auto& [answer, payload] : feed) {
        const int64_t bytes = payload->size();
        tell(answer, std::move(payload));
        unsent_bytes_ -= bytes;
      }
      if (!message.empty()) told = told && message.Write(writer).ok();
      if (!told) break;
      // What one message may tell of a line has an end.
      if (!written.empty()) bell_.Ring();
      if (done && !owes && written.empty()) break;
    }
    lines_.End();
    changes_.End();
    if (stopping_) {
      CallMessage message;
      AppendCall(CallAnswer{kHello, 0, kElsewhere, 0, 0}, "", &message.heads);
      (void)message.Write(writer);
    }
    ended_ = true;
    reads_.End();
  }

  const CallsCallbacks callbacks_;
  Bell bell_;
  WriteLines lines_;
  CalledReads reads_;
  CalledChanges changes_;
  std::atomic<bool> done_ = false, stopping_ = false;
  std::atomic<bool> ended_ = false;  // nothing is answered any more
  std::mutex told_mutex_;  // nobody who has it asks for another
  std::string told_;       // answers that are ready to leave
  Answers feed_;           // the same, to subscribers
  std::atomic<int64_t> unsent_bytes_ = 0;  // of `feed_`
};

}  // namespace marble
