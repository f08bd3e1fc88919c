// Requests on their way through a group, and the mailboxes that receive their replies.
//
// Ownership: a mailbox is shared by its client and by the client's pending requests, so either may end first.
// Thread safety: any thread delivers; one thread takes.
#pragma once

#include <atomic>
#include <chrono>
#include <condition_variable>
#include <memory>
#include <mutex>
#include <utility>
#include <vector>

#include "arrow/python/common.h"
#include "node/bell.hpp"
#include "raft/entry_batch.hpp"
#include "threads/callers.hpp"

namespace marble {

// A Python object that any thread may release.
using ObjectRef = std::shared_ptr<arrow::py::OwnedRefNoGIL>;

inline ObjectRef KeepObject(PyObject* object) { return std::make_shared<arrow::py::OwnedRefNoGIL>(Py_NewRef(object)); }
inline PyObject* ObjectOf(const ObjectRef& reference) { return reference->obj(); }

inline double SteadySeconds() { return std::chrono::duration<double>(std::chrono::steady_clock::now().time_since_epoch()).count(); }

enum class ReplyStatus : uint8_t {
  kApplied,    // A read: confirmed, and its index is applied.
  kRefused,    // It had no effect; `error` says why.
  kOvertaken,  // It had no effect: another leader's entry took its place.
  kOutOfOrder,  // It had no effect: an earlier write of its stream was refused.
  kSkipped,    // This and the following leave the outcome unknown. A snapshot replaced the entry.
  kTimedOut,
  kDeposed,
  kStopped,
};

struct Reply {
  ReplyStatus status = ReplyStatus::kApplied;
  uint64_t tag = 0, ordinal = 0;  // As in the request.
  uint64_t index = 0, term = 0;
  int64_t value = 0;
  ObjectRef error;
};

class Mailbox {
 public:
  // Rung by each reply, if set.
  std::shared_ptr<Bell> bell;
  // Whether its client resends requests to the next leader, and so wants to know at once that this one has stepped down.
  bool resends = false;

  // Makes the calling thread the one that `Wait`s, for `count` replies. It counts in `waking` from the last one until it leaves.
  void Expect(size_t count, double timeout_s, Waking waking) {
    caller_ = std::make_shared<Caller>(std::move(waking), timeout_s);
    expected_ = count;
  }
  // True when all have arrived. Returns early on the main thread, so that it can handle signals. Call it without the GIL.
  bool Wait() {
    caller_->Wait();
    return caller_->answered();
  }
  bool late() const { return caller_->late(); }
  // The waiting thread has the GIL again.
  void Leave() { caller_->Leave(); }

  // While this is on, replies that the calling thread delivers ring no bell: it will take them itself.
  void Attend(bool on) { attended_ = on ? this : nullptr; }

  void Deliver(Reply reply, int64_t request_bytes) {
    std::unique_lock lock(mutex_);
    replies_.push_back(std::move(reply));
    const bool complete = ++size_ == expected_;
    pending_bytes_ -= request_bytes;
    lock.unlock();
    room_.notify_one();
    if (bell != nullptr && attended_ != this) bell->Ring();
    if (complete) Caller::Tell({caller_});
  }
  std::vector<Reply> Take() {
    const std::lock_guard lock(mutex_);
    size_ = 0;
    room_.notify_one();
    return std::exchange(replies_, {});
  }
  size_t size() const { return size_; }

  // Backpressure: a request of `bytes` was submitted.
  void Charge(int64_t bytes) { pending_bytes_ += bytes; }
  bool IsFull() const { return !closed_ && (pending_bytes_ > kPendingBytesMax || size_ > kUnreadMax); }
  void WaitForRoom() {
    std::unique_lock lock(mutex_);
    room_.wait(lock, [this] { return !IsFull(); });
  }
  // No reply will be taken any more.
  void Close() {
    const std::lock_guard lock(mutex_);
    closed_ = true;
    room_.notify_one();
  }

 private:
  static constexpr int64_t kPendingBytesMax = 64 << 20;
  static constexpr size_t kUnreadMax = 1 << 18;

  static inline thread_local const Mailbox* attended_ = nullptr;
  std::mutex mutex_;
  std::condition_variable room_;
  std::vector<Reply> replies_;
  std::atomic<size_t> size_ = 0;
  std::atomic<int64_t> pending_bytes_ = 0;
  std::atomic<bool> closed_ = false;
  CallerRef caller_;
  size_t expected_ = 0;
};

// Shared by the writes of one ordered stream: after one is refused, no later one may enter the log.
class WriteOrder {
 public:
  bool IsRefused() const { return refused_; }
  void Refuse() { refused_ = true; }

 private:
  std::atomic<bool> refused_ = false;
};

struct Request {
  ProposalData entry;  // Empty for a read.
  std::shared_ptr<Mailbox> mailbox;
  std::shared_ptr<WriteOrder> order;
  uint64_t tag = 0, ordinal = 0;  // The client's own.
  uint64_t term = 0;              // A write enters the log only in this term; 0: in any. Afterwards the term of its entry.
  uint64_t round = 0;             // The ReadIndex round of a read.
  uint64_t index = 0;             // What must be applied before the reply.
  int64_t bytes = 0, count = 1;   // For backpressure and metrics.
  double arrived = 0, appended = 0, deadline = 0;

  void Answer(Reply reply) const {
    reply.tag = tag;
    reply.ordinal = ordinal;
    reply.term = term;
    if (reply.index == 0) reply.index = index;
    mailbox->Deliver(std::move(reply), bytes);
  }
};

}  // namespace marble
