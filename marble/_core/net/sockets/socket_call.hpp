// One call that takes no way over gRPC, for its client: `server.hpp` is at the other end.
//
// Thread safety: one thread sends, one receives, or the same, and any may cancel.
// Invariant: what the server has said reaches who receives, also if somebody sends meanwhile, who takes it in while nobody receives.
#pragma once

#include <unistd.h>

#include <atomic>
#include <condition_variable>
#include <deque>
#include <memory>
#include <mutex>
#include <string>
#include <utility>
#include <vector>

#include "net/sockets/ending.hpp"
#include "net/sockets/message_link.hpp"
#include "net/sockets/texts.hpp"

namespace marble {

class SocketCall {
 public:
  static constexpr const char* kExchange = "DoExchange";
  static constexpr const char* kGet = "DoGet";
  // What a client begins with.
  struct Request {
    std::string method, ticket;
    std::vector<std::pair<std::string, std::string>> headers;

    Texts Words() const {
      Texts words{method, ticket};
      for (const auto& [name, value] : headers) words.insert(words.end(), {name, value});
      return words;
    }
  };

  explicit SocketCall(std::shared_ptr<MessageLink> link) : link_(std::move(link)) {}

  // Sends one message, as `MessageLink::Send`. False: the call has ended.
  bool Send(std::vector<iovec> parts, size_t front) {
    if (IsElsewhere()) return false;
    TakeIn();
    if (over_) return false;
    return link_->Send(MessageLink::kMessage, std::move(parts), front);
  }
  void FinishSending() {
    if (!IsElsewhere() && !finished_.exchange(true) && !over_) link_->Send(MessageLink::kEnd, "");
  }
  // Waits for the next message. Null: the call has ended.
  std::shared_ptr<arrow::Buffer> Receive() {
    if (IsElsewhere()) return nullptr;
    std::unique_lock lock(mutex_);
    changed_.wait(lock, [&] { return !receives_; });
    if (waiting_.empty() && !ended_) Read(&lock);
    if (waiting_.empty()) return nullptr;
    auto message = std::move(waiting_.front());
    waiting_.pop_front();
    waiting_bytes_ -= message->size();
    return message;
  }
  // For who receives, after the last message: what the server's handler has ended with.
  arrow::Status Outcome() const {
    if (said_) return DecodeEnding(std::string_view(*said_));
    const auto code = link_->late() ? fl::TransportStatusCode::kTimedOut : fl::TransportStatusCode::kUnavailable;
    return fl::internal::TransportStatus{code, link_->trouble()}.ToStatus();
  }
  // Ends the call at once, whoever waits in it. False: it was over.
  bool Cancel() {
    if (IsElsewhere()) return true;
    const bool was_over = over_.exchange(true);
    link_->Break();
    return !was_over;
  }

 private:
  static constexpr int64_t kWaitingMax = 1 << 20;

  // Whether this is the copy of a forked child: the connection is the parent's.
  bool IsElsewhere() const { return getpid() != process_; }

  // Takes in what has come, for who sends, since nobody receives: the server may have ended the call.
  void TakeIn() {
    if (receives_) return;
    std::unique_lock lock(mutex_);
    while (!receives_ && !ended_ && waiting_bytes_ < kWaitingMax && link_->HasInput()) Read(&lock);
  }
  // Reads one frame, while others may do what they like.
  void Read(std::unique_lock<std::mutex>* lock) {
    receives_ = true;
    lock->unlock();
    MessageLink::Kind kind{};
    auto frame = link_->Receive(&kind);
    lock->lock();
    receives_ = false;
    if (frame != nullptr && kind == MessageLink::kMessage) {
      waiting_bytes_ += frame->size();
      waiting_.push_back(std::move(frame));
    } else {
      said_ = std::move(frame);
      ended_ = true;
      // The server waits for this, so that nothing that it said last is lost.
      if (!over_.exchange(true)) link_->Break();
    }
    changed_.notify_all();
  }

  const std::shared_ptr<MessageLink> link_;
  const pid_t process_ = getpid();
  std::atomic<bool> over_ = false, finished_ = false;
  std::mutex mutex_;  // guards the next
  std::condition_variable changed_;
  std::atomic<bool> receives_ = false;  // Somebody does.
  bool ended_ = false;                  // Nothing more comes.
  std::deque<std::shared_ptr<arrow::Buffer>> waiting_;
  int64_t waiting_bytes_ = 0;
  std::shared_ptr<arrow::Buffer> said_;  // at the end
};

}  // namespace marble
