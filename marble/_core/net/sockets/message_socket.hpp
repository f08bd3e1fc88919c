// Messages of Flight on a plain socket, for both ends of a call.
//
// A frame is a head of 8 bytes (`Head`, little-endian as all that marble runs on) and its body. A call has a socket of its own, which TCP
// holds back while the other end does not read.
//
// Thread safety: one thread sends, one receives, or the same, and any may break the connection off.
// Invariant: the socket is closed with this object, when nobody uses it any more; until then it is shut down at most.
#pragma once

#include <netinet/in.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <sys/socket.h>
#include <sys/time.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <cerrno>
#include <chrono>
#include <cstdint>
#include <cstring>
#include <memory>
#include <mutex>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "arrow/buffer.h"
#include "arrow/result.h"
#include "net/sockets/message_link.hpp"
#include "net/sockets/send_parts.hpp"
#include "net/sockets/socket_reader.hpp"
#include "net/sockets/tls.hpp"

namespace marble {

class MessageSocket final : public MessageLink {
 public:
  MessageSocket(int socket, int64_t bytes_max) : socket_(socket), bytes_max_(bytes_max), in_(new uint8_t[kInBytes]) {
    const int on = 1;
    const bool local = setsockopt(socket, IPPROTO_TCP, TCP_NODELAY, &on, sizeof(on)) != 0;
    // TCP finds out by itself how much may be under way. A Unix socket would wake both ends for each 200 KB.
    const int room = 1 << 20;
    if (local) setsockopt(socket, SOL_SOCKET, SO_SNDBUF, &room, sizeof(room));
  }
  ~MessageSocket() override { close(socket_); }
  MessageSocket(const MessageSocket&) = delete;
  MessageSocket& operator=(const MessageSocket&) = delete;

  using MessageLink::Send;
  bool Send(Kind kind, std::vector<iovec> parts, size_t front) override {
    Head head{0, kind, static_cast<uint8_t>(front % 64), 0};
    size_t bytes = 0;
    for (const iovec& part : parts) bytes += part.iov_len;
    if (bytes > UINT32_MAX) return false;
    head.bytes = static_cast<uint32_t>(bytes);
    parts.insert(parts.begin(), {&head, sizeof(head)});
    const std::lock_guard lock(writing_);
    if (tls_ == nullptr ? SendParts(socket_, &parts) : tls_->Write(parts)) return true;
    if (errno == EAGAIN) unread_ = true;
    Break();
    return false;
  }

  // All that follows is encrypted, for the two who have the key. False: the other end has not, or is not there in time.
  bool EncryptAs(const std::string& name, const std::string& key) {
    tls_ = std::make_unique<TlsSession>(&reader_);
    return tls_->Connect(name, key);
  }
  bool EncryptFor(TlsSession::Keys* keys, std::string* name) {
    tls_ = std::make_unique<TlsSession>(&reader_);
    const bool known = tls_->Accept(keys);
    *name = tls_->name();
    return known;
  }

  std::shared_ptr<arrow::Buffer> Receive(Kind* kind) override { return Receive(kind, bytes_max_); }
  std::shared_ptr<arrow::Buffer> Receive(Kind* kind, int64_t bytes_max) {
    if (!Fill(sizeof(Head))) return nullptr;
    Head head;
    std::memcpy(&head, in_.get() + begin_, sizeof(head));
    begin_ += sizeof(head);
    *kind = static_cast<Kind>(head.kind);
    if (head.bytes > bytes_max) {
      refusal_ = TooLarge(head.bytes, bytes_max);
      Fail(refusal_);
      return nullptr;
    }
    auto made = AllocateFrame(head.bytes, head.front);
    if (!made.ok()) {
      Fail(made.status().message());
      return nullptr;
    }
    uint8_t* to = (*made)->mutable_data();
    const size_t here = std::min<size_t>(head.bytes, end_ - begin_);
    std::memcpy(to, in_.get() + begin_, here);
    begin_ += here;
    for (size_t have = here; have < head.bytes;) {
      const ssize_t read = Read(to + have, head.bytes - have);
      if (read <= 0) return nullptr;
      have += static_cast<size_t>(read);
    }
    return *made;
  }
  // As `Receive`, for words. False: something else has come.
  bool Hear(std::string* words, int64_t bytes_max) {
    Kind kind{};
    const auto frame = Receive(&kind, bytes_max);
    if (frame != nullptr) *words = frame->ToString();
    return frame != nullptr && kind == kWords;
  }
  int descriptor() const { return socket_; }
  bool HasInput() const override {
    pollfd state{socket_, POLLIN, 0};
    return end_ > begin_ || (tls_ != nullptr && tls_->HasMore()) || poll(&state, 1, 0) == 1;
  }
  bool HasFrame() override {
    while (tls_ != nullptr && !HasWholeFrame() && tls_->HasMore()) {
      MakeRoom();
      const ssize_t read = end_ == kInBytes ? 0 : tls_->Open(in_.get() + end_, kInBytes - end_);
      if (read <= 0) break;  // What is wrong is so for the next who reads, too.
      end_ += static_cast<size_t>(read);
    }
    return HasWholeFrame();
  }
  bool IsBroken() const override {
    pollfd state{socket_, POLLRDHUP, 0};
    return poll(&state, 1, 0) == 1;
  }
  void Finish(std::chrono::milliseconds time) override {
    shutdown(socket_, SHUT_WR);
    ReadUntil(SocketReader::Clock::now() + time);
    while (Read(in_.get(), kInBytes) > 0) continue;
  }
  bool unread() const override { return unread_; }
  const std::string& trouble() const override { return trouble_; }
  const std::string& refusal() const override { return refusal_; }

  void ReadUntil(std::chrono::steady_clock::time_point end) override { reader_.Until(end); }
  bool late() const override { return reader_.late(); }
  void LimitWrites(int milliseconds) override {
    const timeval time{milliseconds / 1000, milliseconds % 1000 * 1000};
    setsockopt(socket_, SOL_SOCKET, SO_SNDTIMEO, &time, sizeof(time));
  }
  void Break() override {
    if (const int milliseconds = lasts_ms_) setsockopt(socket_, IPPROTO_TCP, TCP_USER_TIMEOUT, &milliseconds, sizeof(milliseconds));
    shutdown(socket_, SHUT_RDWR);
  }
  // Once it is broken off, TCP tries for so long to deliver what waits in it. Else that could arrive minutes later.
  void LimitDelivery(std::chrono::milliseconds time) { lasts_ms_ = static_cast<int>(time.count()); }
  // Breaks it off for the silence of its other end.
  void GiveUp() {
    given_up_ = true;
    lasts_ms_ = 1;
    Break();
  }

 private:
  struct Head {
    uint32_t bytes;  // behind it
    uint8_t kind;
    uint8_t front;  // After so many of them, without whole alignments, comes what had better lie aligned.
    uint16_t unused;
  };
  static_assert(sizeof(Head) == 8);
  static constexpr size_t kInBytes = 64 << 10;

  bool HasWholeFrame() const {
    Head head;
    if (end_ - begin_ < sizeof(head)) return false;
    std::memcpy(&head, in_.get() + begin_, sizeof(head));
    return end_ - begin_ - sizeof(head) >= head.bytes;
  }
  void MakeRoom() {
    std::memmove(in_.get(), in_.get() + begin_, end_ - begin_);
    end_ -= std::exchange(begin_, 0);
  }
  // Reads until `bytes` are in `in_`.
  bool Fill(size_t bytes) {
    if (end_ - begin_ < bytes) MakeRoom();
    while (end_ - begin_ < bytes) {
      const ssize_t read = Read(in_.get() + end_, kInBytes - end_);
      if (read <= 0) return false;
      end_ += static_cast<size_t>(read);
    }
    return true;
  }
  ssize_t Read(uint8_t* to, size_t bytes) {
    const ssize_t read = tls_ == nullptr ? reader_.Read(to, bytes) : tls_->Read(to, bytes);
    if (read <= 0) Fail(given_up_ ? std::strerror(ETIMEDOUT) : reader_.WhyNot(read));
    return read;
  }
  void Fail(std::string why) {
    if (trouble_.empty()) trouble_ = std::move(why);
  }

  const int socket_;
  const int64_t bytes_max_;
  SocketReader reader_{socket_};     // of whoever receives
  std::unique_ptr<TlsSession> tls_;  // null: nothing is encrypted
  std::mutex writing_;
  std::atomic<bool> unread_ = false, given_up_ = false;
  std::atomic<int> lasts_ms_ = 0;
  // Whoever receives has these.
  const std::unique_ptr<uint8_t[]> in_;  // what was never used takes no memory
  size_t begin_ = 0, end_ = 0;
  std::string trouble_, refusal_;
};

}  // namespace marble
