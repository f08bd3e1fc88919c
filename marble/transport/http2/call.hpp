// One call of gRPC with messages in both directions, on an HTTP/2 connection of its own (RFC 9113).
//
// gRPC's own client hands each message that comes in through three threads, and wakes who reads whenever somebody writes. Here the thread
// that waits for a message waits for the socket.
//
// Thread safety: one thread sends, one receives, or the same, and any may cancel.
// Invariants:
//  1. No more is sent than the other end has room for: `Send` waits for its windows.
//  2. Who receives never waits for who sends. What it has to say goes out with the next frame, or when nothing is there to read any more:
//     the other end may have closed behind its last words, and what comes to a closed socket destroys what that has not delivered yet.
//  3. The socket is closed with this object, when nobody uses it any more; until then it is shut down at most.
#pragma once

#include <netinet/in.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <sys/socket.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <cerrno>
#include <chrono>
#include <condition_variable>
#include <cstdint>
#include <cstring>
#include <functional>
#include <memory>
#include <mutex>
#include <string>
#include <utility>
#include <vector>

#include "../sockets/addresses.hpp"
#include "../sockets/send_parts.hpp"
#include "../sockets/socket_reader.hpp"
#include "arrow/buffer.h"
#include "arrow/result.h"
#include "connecting.hpp"
#include "headers.hpp"

namespace marble {

// Where a call goes, and how long it may take to get there, and to have acknowledged what was sent.
struct CallPlace {
  std::string host, port, path;
  std::string identity{};  // by which certificates the two ends know each other
  int connect_ms = 2000, unacknowledged_ms = 2000;
  std::function<void(std::shared_ptr<void>)> keep{};  // has its client hold what would else begin anew for each call
};

class GrpcCall {
 public:
  static arrow::Result<std::unique_ptr<GrpcCall>> Open(const CallPlace& place, const std::vector<std::pair<std::string, std::string>>& headers) {
    ARROW_ASSIGN_OR_RAISE(const int socket, Connect(place.host, place.port, std::chrono::milliseconds(place.connect_ms)));
    const int on = 1;
    setsockopt(socket, IPPROTO_TCP, TCP_NODELAY, &on, sizeof(on));
    setsockopt(socket, IPPROTO_TCP, TCP_USER_TIMEOUT, &place.unacknowledged_ms, sizeof(place.unacknowledged_ms));
    std::unique_ptr<GrpcCall> call(new GrpcCall(socket));
    std::string block;
    AppendHeader(&block, ":method", "POST");
    AppendHeader(&block, ":scheme", "http");
    AppendHeader(&block, ":path", place.path);
    AppendHeader(&block, ":authority", (place.host.find(':') == std::string::npos ? place.host : "[" + place.host + "]") + ":" + place.port);
    AppendHeader(&block, "te", "trailers");
    AppendHeader(&block, "content-type", "application/grpc");
    for (const auto& [name, value] : headers) AppendHeader(&block, name, value);
    if (block.size() > kFrameMax) return arrow::Status::Invalid("the headers of a call have ", block.size(), " bytes: ", kFrameMax, " at most");
    std::string begin = "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
    begin += Frame(kSettings, 0, 0, Setting(kTableBytes, 0) + Setting(kPush, 0) + Setting(kFirstWindow, kRoom) + Setting(kBinaryValues, 1));
    begin += Frame(kWindow, 0, 0, Number(kRoom - kUsualRoom));
    begin += Frame(kHeaders, kEndHeaders, kStream, block);
    if (!call->Write({{begin.data(), begin.size()}})) return arrow::Status::IOError("the connection broke");
    return call;
  }
  ~GrpcCall() { close(socket_); }

  // Sends one message, which consists of `parts`. False: the call has ended.
  bool Send(const std::vector<iovec>& parts) {
    size_t left = 5;
    for (const iovec& part : parts) left += part.iov_len;
    const size_t bytes = left - 5;
    if (bytes > UINT32_MAX) return false;
    uint8_t prefix[5] = {0, static_cast<uint8_t>(bytes >> 24), static_cast<uint8_t>(bytes >> 16), static_cast<uint8_t>(bytes >> 8),
                         static_cast<uint8_t>(bytes)};
    std::vector<iovec> rest{{prefix, sizeof(prefix)}};
    rest.insert(rest.end(), parts.begin(), parts.end());
    size_t next = 0;
    while (left > 0) {
      if (IsElsewhere() || !WaitForRoom()) return false;
      std::unique_lock lock(writing_);
      const size_t now = TakeRoom(left);
      std::string head = FrameHead(kData, 0, kStream, now);
      std::vector<iovec> frame{{head.data(), head.size()}};
      for (size_t room = now; room > 0;) {
        iovec& part = rest[next];
        const size_t taken = std::min(room, part.iov_len);
        if (taken > 0) frame.push_back({part.iov_base, taken});
        part.iov_base = static_cast<uint8_t*>(part.iov_base) + taken;
        part.iov_len -= taken;
        room -= taken;
        if (part.iov_len == 0) ++next;
      }
      const bool written = now == 0 || SendParts(socket_, &frame);
      lock.unlock();
      if (!written) Cancel();
      if (!WriteReplies() || !written) return false;
      left -= now;
    }
    return true;
  }
  // No more comes.
  void FinishSending() {
    if (finished_.exchange(true)) return;
    {
      std::unique_lock lock(mutex_);
      if (!receives_) Hear(&lock, /*waits=*/false);
      if (broken_) return;
    }
    std::string last = FrameHead(kData, kEndStream, kStream, 0);
    Write({{last.data(), last.size()}});
  }

  // Waits for the next message. Null: the call has ended, as `trailers` or `trouble` say.
  std::shared_ptr<arrow::Buffer> Receive() {
    std::unique_lock lock(mutex_);
    changed_.wait(lock, [&] { return !receives_; });
    receives_ = true;
    lock.unlock();
    std::shared_ptr<arrow::Buffer> message;
    while ((message = TakeMessage()) == nullptr && !ended_ && ReadFrame()) continue;
    lock.lock();
    receives_ = false;
    lock.unlock();
    changed_.notify_all();
    if (message == nullptr) Cancel();
    return message;
  }
  // For who receives, after the last message: whether the other end has said all that it began to say.
  bool whole() const { return data_.empty() && trouble_.empty(); }
  // For who receives: what the other end has said last. Empty if that was nothing.
  const Headers& trailers() const { return headers_; }
  // And what is wrong with what it said, or with the connection.
  const std::string& trouble() const { return trouble_; }
  // Nothing is waited for after `end`; whether it was too late then.
  void ReadUntil(SocketReader::Clock::time_point end) { reader_.Until(end); }
  bool late() const { return reader_.late(); }

  // Which end of the connection this is, as gRPC's server names it.
  std::string own_name() const { return NameOfOwn(socket_); }

  // Ends the call at once, whoever waits in it. False: it was over.
  bool Cancel() {
    if (IsElsewhere()) return true;
    bool was_over;
    {
      const std::lock_guard lock(mutex_);
      was_over = std::exchange(broken_, true);
    }
    changed_.notify_all();
    shutdown(socket_, SHUT_RDWR);
    return !was_over;
  }

 private:
  // Whether this is the copy of a forked child: the connection is the parent's.
  bool IsElsewhere() const { return getpid() != process_; }

  enum FrameKind : uint8_t { kData = 0, kHeaders = 1, kReset = 3, kSettings = 4, kPing = 6, kGoAway = 7, kWindow = 8, kContinuation = 9 };
  enum Flag : uint8_t { kEndStream = 1, kAck = 1, kEndHeaders = 4, kPadded = 8, kPriority = 32 };
  enum SettingName : uint16_t { kTableBytes = 1, kPush = 2, kFirstWindow = 4, kFrameBytes = 5, kBinaryValues = 0xfe03 };
  using Settings = std::vector<std::pair<uint32_t, uint32_t>>;  // names and values
  static constexpr uint32_t kStream = 1;
  static constexpr size_t kFrameMax = 16384, kHeadBytes = 9, kInBytes = 4 * kFrameMax;
  static constexpr uint32_t kRoom = 1 << 20, kUsualRoom = 65535;  // for what comes in
  static constexpr size_t kMessageMax = INT32_MAX, kUnreadMax = 1 << 20, kHeadersMax = 64 << 10;
  static constexpr int64_t kWindowMax = INT32_MAX;

  explicit GrpcCall(int socket) : socket_(socket), in_(kInBytes) {}

  // -- what goes out ----------------------------------------------------------------------------------------------------

  static std::string FrameHead(uint8_t kind, uint8_t flags, uint32_t stream, size_t bytes) {
    std::string head(kHeadBytes, '\0');
    for (int i = 0; i < 3; ++i) head[i] = static_cast<char>(bytes >> (16 - 8 * i));
    head[3] = static_cast<char>(kind);
    head[4] = static_cast<char>(flags);
    for (int i = 0; i < 4; ++i) head[5 + i] = static_cast<char>(stream >> (24 - 8 * i));
    return head;
  }
  static std::string Frame(uint8_t kind, uint8_t flags, uint32_t stream, const std::string& body) {
    return FrameHead(kind, flags, stream, body.size()) + body;
  }
  static std::string Number(uint32_t value) {
    return {static_cast<char>(value >> 24), static_cast<char>(value >> 16), static_cast<char>(value >> 8), static_cast<char>(value)};
  }
  static std::string Setting(uint16_t name, uint32_t value) { return Number(name).substr(2) + Number(value); }

  // Waits until something may leave. False: nothing will.
  bool WaitForRoom() {
    std::unique_lock lock(mutex_);
    // The other end may have gone.
    if (!receives_) Hear(&lock, /*waits=*/false);
    while (!broken_ && (window_ <= 0 || connection_window_ <= 0)) {
      if (receives_) {
        changed_.wait(lock);
      } else {
        Hear(&lock, /*waits=*/true);
      }
    }
    return !broken_;
  }
  // How much of `left` leaves in the next frame, for who has `writing_` until it has left.
  size_t TakeRoom(size_t left) {
    const std::lock_guard lock(mutex_);
    const int64_t now = std::max<int64_t>(0, std::min({static_cast<int64_t>(std::min(left, frame_max_)), window_, connection_window_}));
    window_ -= now;
    connection_window_ -= now;
    return static_cast<size_t>(now);
  }
  // Takes in what has come, for who sends, since nobody receives. `waits`: for one frame at least.
  void Hear(std::unique_lock<std::mutex>* lock, bool waits) {
    receives_ = true;
    lock->unlock();
    bool more = !ended_ && (!waits || ReadFrame());
    while (more && !ended_ && HasInput()) more = ReadFrame();
    // What it says of its windows counts from our answer on, and who sends may wait for just that.
    if (more && !ended_) SpeakUp();
    lock->lock();
    receives_ = false;
    broken_ |= ended_;
    changed_.notify_all();
  }

  // Writes whole frames.
  bool Write(std::vector<iovec> parts) {
    if (IsElsewhere()) return false;
    bool written;
    {
      const std::lock_guard lock(writing_);
      written = SendParts(socket_, &parts);
    }
    if (!written) Cancel();
    return WriteReplies() && written;
  }
  // Writes what the receiving thread has to say, unless somebody writes, who does it then.
  bool WriteReplies() {
    while (true) {
      {
        const std::lock_guard lock(mutex_);
        if (replies_.empty()) return true;
      }
      const std::unique_lock lock(writing_, std::try_to_lock);
      if (!lock.owns_lock()) return true;
      std::string replies;
      Settings settings;
      {
        const std::lock_guard state(mutex_);
        replies.swap(replies_);
        settings.swap(settings_);
      }
      std::vector<iovec> parts{{replies.data(), replies.size()}};
      if (!replies.empty() && !SendParts(socket_, &parts)) return false;
      Apply(settings);
    }
  }
  // The other end counts on its settings from our answer on: on a smaller window, and on a larger one.
  void Apply(const Settings& settings) {
    if (settings.empty()) return;
    {
      const std::lock_guard lock(mutex_);
      for (const auto& [name, value] : settings) {
        if (name == kFrameBytes) frame_max_ = std::clamp<size_t>(value, kFrameMax, 1 << 20);
        if (name == kFirstWindow) window_ += static_cast<int64_t>(value) - std::exchange(first_window_, value);
      }
    }
    changed_.notify_all();
  }
  void Reply(const std::string& frame, const Settings& settings = {}) {
    const std::lock_guard lock(mutex_);
    replies_ += frame;
    settings_.insert(settings_.end(), settings.begin(), settings.end());
    replied_ = true;
  }
  // For who receives, and finds nothing to read. That the other end does not hear us any more is no reason to stop.
  void SpeakUp() {
    MakeRoom();
    if (std::exchange(replied_, false)) WriteReplies();
  }

  // -- what comes in, for who receives ------------------------------------------------------------------------

  std::shared_ptr<arrow::Buffer> TakeMessage() {
    if (data_.size() < 5) return nullptr;
    const size_t bytes = NumberAt(data_.data() + 1);
    if (data_[0] != 0 || bytes > kMessageMax) {
      Fail(data_[0] == 1   ? "a compressed message"
           : data_[0] != 0 ? "no answer of gRPC (another program, or a proxy?)"
                           : "a message of " + std::to_string(bytes) + " bytes");
      return nullptr;
    }
    if (data_.size() - 5 < bytes) return nullptr;
    auto message = arrow::AllocateBuffer(static_cast<int64_t>(bytes));
    if (!message.ok()) {
      Fail(message.status().message());
      return nullptr;
    }
    std::memcpy((*message)->mutable_data(), data_.data() + 5, bytes);
    data_.erase(0, 5 + bytes);
    if ((replied_ || consumed_ >= kRoom / 2) && !HasInput()) SpeakUp();
    return std::shared_ptr<arrow::Buffer>(std::move(*message));
  }

  // False: nothing more comes.
  bool ReadFrame() {
    if (!Fill(kHeadBytes)) return false;
    const uint8_t* head = in_.data() + begin_;
    const size_t bytes = NumberAt(head) >> 8;
    const uint8_t kind = head[3], flags = head[4];
    const uint32_t stream = NumberAt(head + 5) & 0x7fffffff;
    if (!std::exchange(begun_, true) && (kind != kSettings || bytes > kFrameMax)) return Fail("Expected SETTINGS, which begin HTTP/2");
    if (bytes > kFrameMax) return Fail("a frame of " + std::to_string(bytes) + " bytes");
    begin_ += kHeadBytes;
    if (!Fill(bytes)) return false;
    std::string_view body(reinterpret_cast<const char*>(in_.data() + begin_), bytes);
    begin_ += bytes;
    return TakeFrame(kind, flags, stream, body);
  }
  bool TakeFrame(uint8_t kind, uint8_t flags, uint32_t stream, std::string_view body) {
    switch (kind) {
      case kData:
        consumed_ += static_cast<uint32_t>(body.size());
        if (!Unpad(flags & kPadded, &body)) return false;
        data_ += body;
        ended_ |= (flags & kEndStream) != 0;
        return true;
      case kHeaders:
        if (!Unpad(flags & (kPadded | kPriority), &body)) return false;
        ends_ = (flags & kEndStream) != 0;
        block_.clear();
        [[fallthrough]];
      case kContinuation:
        block_ += body;
        if (block_.size() > kHeadersMax) return Fail("headers without end");
        return (flags & kEndHeaders) == 0 || TakeHeaders();
      case kReset:
        return stream != kStream || body.size() != 4 || Fail("the other end broke the call off (HTTP/2 says " + std::to_string(Bytes(body)) + ")");
      case kSettings:
        if ((flags & kAck) == 0) TakeSettings(body);
        return true;
      case kPing:
        if ((flags & kAck) == 0) Reply(Frame(kPing, kAck, 0, std::string(body)));
        return true;
      case kGoAway:
        // Calls that it has taken end by themselves.
        return body.size() < 8 || (Bytes(body) & 0x7fffffff) >= kStream || Fail("the other end takes no more calls");
      case kWindow:
        return body.size() == 4 ? Widen(stream, Bytes(body)) : Fail("a window without a size");
      default:
        return true;  // for others
    }
  }
  bool TakeHeaders() {
    if (!HeaderBlock(block_).Read(&headers_)) return Fail("headers that cannot be read");
    ended_ |= ends_;
    const std::string& status = headers_[":status"];
    // In gRPC's own words, by which callers know it.
    if (status.size() == 3 && status >= "300" && headers_.count("grpc-status") == 0) return Fail("Received http2 header with status: " + status);
    return true;
  }
  void TakeSettings(std::string_view body) {
    Settings settings;
    for (; body.size() >= 6; body.remove_prefix(6)) settings.emplace_back(Bytes(std::string{0, 0, body[0], body[1]}), Bytes(body.substr(2)));
    Reply(Frame(kSettings, kAck, 0, ""), settings);
  }
  bool Widen(uint32_t stream, uint32_t by) {
    {
      const std::lock_guard lock(mutex_);
      int64_t& window = stream == 0 ? connection_window_ : window_;
      window = std::min(window + (by & 0x7fffffff), kWindowMax);
    }
    changed_.notify_all();
    return true;
  }
  // The other end may send as much again as was taken, unless much waits for its reader.
  void MakeRoom() {
    if (consumed_ < kFrameMax || ended_ || (data_.size() > kUnreadMax && data_.size() > NumberAt(data_.data() + 1))) return;
    const std::string more = Number(std::exchange(consumed_, 0));
    Reply(Frame(kWindow, 0, 0, more) + Frame(kWindow, 0, kStream, more));
  }
  bool Unpad(uint8_t flags, std::string_view* body) {
    size_t padding = 0;
    if (flags & kPadded) {
      if (body->empty()) return Fail("a frame without its padding");
      padding = static_cast<uint8_t>(body->front());
      body->remove_prefix(1);
    }
    const size_t front = flags & kPriority ? 5 : 0;
    if (body->size() < front + padding) return Fail("a frame without its padding");
    *body = body->substr(front, body->size() - front - padding);
    return true;
  }

  bool HasInput() const { return end_ > begin_ || HasMore(); }
  // Whether the socket has something, or its end.
  bool HasMore() const {
    pollfd state{socket_, POLLIN, 0};
    return poll(&state, 1, 0) == 1;
  }
  // Reads until `bytes` of a frame are here.
  bool Fill(size_t bytes) {
    if (end_ - begin_ < bytes && begin_ > 0) {
      std::memmove(in_.data(), in_.data() + begin_, end_ - begin_);
      end_ -= begin_;
      begin_ = 0;
    }
    while (end_ - begin_ < bytes) {
      if (IsElsewhere()) return Fail("the call was made before a fork");
      if ((replied_ || consumed_ >= kFrameMax) && !HasMore()) SpeakUp();
      const ssize_t read = reader_.Read(in_.data() + end_, in_.size() - end_);
      if (read <= 0) return Fail(reader_.WhyNot(read));
      end_ += static_cast<size_t>(read);
    }
    return true;
  }
  bool Fail(std::string why) {
    if (trouble_.empty()) trouble_ = std::move(why);
    ended_ = true;
    return false;
  }
  static uint32_t NumberAt(const void* at) {
    uint32_t value;
    std::memcpy(&value, at, sizeof(value));
    return __builtin_bswap32(value);
  }
  static uint32_t Bytes(std::string_view text) { return NumberAt(text.data()); }

  const int socket_;
  const pid_t process_ = getpid();
  std::mutex writing_;  // the socket; taken before `mutex_`
  std::mutex mutex_;
  std::condition_variable changed_;
  bool broken_ = false;
  bool receives_ = false;  // Somebody does, and has what comes in.
  size_t frame_max_ = kFrameMax;
  uint32_t first_window_ = 65535;
  int64_t window_ = 65535, connection_window_ = 65535;  // what the other end has room for
  std::string replies_;
  Settings settings_;  // what they will have answered
  std::atomic<bool> finished_ = false;
  // Whoever receives has these.
  SocketReader reader_{socket_};
  std::vector<uint8_t> in_;
  size_t begin_ = 0, end_ = 0;
  std::string data_, block_, trouble_;
  Headers headers_;
  uint32_t consumed_ = 0;
  bool replied_ = false;  // There is something in `replies_`, unless it has left with a frame.
  bool begun_ = false, ends_ = false, ended_ = false;
};

}  // namespace marble
