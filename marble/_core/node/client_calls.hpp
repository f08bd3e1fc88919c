// One client's request stream: reads its calls, dispatches them by kind, and writes their answers.
//
// Writes go to client_writes.pxi, reads to called_reads.hpp, and subscriptions and waits for leases to Python.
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
#include "node/called_reads.hpp"
#include "net/calls.hpp"
#include "node/peer_channel.hpp"
#include "node/row_entries.hpp"
#include "raft/part_writes.hpp"

namespace marble {

// A payload may lie at any address of its message.
inline Result<std::shared_ptr<Buffer>> CopyAligned(const Buffer& payload) { return payload.CopySlice(0, payload.size()); }

struct CallsCallbacks {
  void* self;
  void (*write)(void* self, const Call& call, const std::shared_ptr<Buffer>& payload);
  // Follows the writes of the messages that arrived together.
  void (*commit)(void* self);
  // Appends the answers to writes. Returns whether any is still pending.
  bool (*answer_writes)(void* self, std::string* heads);
  // Takes all other calls, with the GIL. `Tell` answers them.
  void (*take)(void* self, const std::vector<std::pair<Call, std::shared_ptr<Buffer>>>& calls);
};

class ClientCalls {
 public:
  // `writes` receives the replies to this stream's writes.
  ClientCalls(CallsCallbacks callbacks, ReadCallbacks reads, std::shared_ptr<Mailbox> writes)
      : callbacks_(callbacks), writes_(std::move(writes)), bell_(*writes_->bell), reads_(reads, writes_->bell) {}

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
    std::vector<std::pair<Call, std::shared_ptr<Buffer>>> others;
    for (auto& [call, payload] : calls) {
      if (IsWrite(call)) {
        callbacks_.write(callbacks_.self, call, payload);
      } else if (!IsRead(call)) {
        others.emplace_back(call, std::move(payload));
      } else if (!reads_.Take(call, std::move(payload))) {
        Tell(CallAnswer{call.number, 0, kElsewhere, 0, 0}, "");
      }
    }
    reads_.Ask();
    callbacks_.commit(callbacks_.self);
    if (!others.empty()) callbacks_.take(callbacks_.self, others);
  }
  static bool IsWrite(const Call& call) {
    const uint32_t kind = call.kind;
    return kind == kWrite || kind == kDelete || kind == kTransaction || kind == kConditional || kind == kAdjustment || kind == kJoint ||
           kind == kLease;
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
      bool owes = callbacks_.answer_writes(callbacks_.self, &message.heads);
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
      if (!told || (done && !owes)) break;
    }
    writes_->Close();
    if (stopping_) {
      CallMessage message;
      AppendCall(CallAnswer{kHello, 0, kElsewhere, 0, 0}, "", &message.heads);
      (void)message.Write(writer);
    }
    ended_ = true;
    reads_.End();
  }

  const CallsCallbacks callbacks_;
  const std::shared_ptr<Mailbox> writes_;
  Bell& bell_;
  CalledReads reads_;
  std::atomic<bool> done_ = false, stopping_ = false;
  std::atomic<bool> ended_ = false;  // nothing is answered any more
  std::mutex told_mutex_;  // nobody who has it asks for another
  std::string told_;       // answers that are ready to leave
  Answers feed_;           // the same, to subscribers
  std::atomic<int64_t> unsent_bytes_ = 0;  // of `feed_`
};

}  // namespace marble
