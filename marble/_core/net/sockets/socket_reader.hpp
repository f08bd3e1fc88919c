// What comes in on a socket that blocks, until a deadline.
//
// Thread safety: none.
// Invariant: the deadline is that of all reads together, however slowly the bytes come.
#pragma once

#include <poll.h>
#include <sys/socket.h>

#include <algorithm>
#include <cerrno>
#include <chrono>
#include <cstdint>
#include <cstring>

namespace marble {

class SocketReader {
 public:
  using Clock = std::chrono::steady_clock;
  static constexpr Clock::time_point kNever = Clock::time_point::max();

  explicit SocketReader(int socket) : socket_(socket) {}

  int socket() const { return socket_; }
  void Until(Clock::time_point end) {
    end_ = end;
    looked_last_ = late_ = false;
  }
  // Whether the last read failed for that.
  bool late() const { return late_; }

  // As recv, but no signal ends it.
  ssize_t Read(void* to, size_t bytes) {
    const auto begun = Clock::now();
    while (true) {
      late_ = (end_ != kNever || usual_wait_ > kSoon) && !AwaitInput();
      if (late_) return -1;
      const ssize_t read = recv(socket_, to, bytes, 0);
      if (read > 0) usual_wait_ += (std::min(Clock::now() - begun, 5 * kSoon) - usual_wait_) / 4;
      if (read >= 0 || errno != EINTR) return read;
    }
  }
  // For a read that has just given `read`, and so no bytes.
  const char* WhyNot(ssize_t read) const { return read == 0 ? "Connection reset by the other end" : late_ ? "Deadline Exceeded" : std::strerror(errno); }

 private:
  // A Unix socket also wakes who waits in `recv` when the other end reads. That keeps his processor awake for an answer that comes so soon, and is
  // a waste before a later one.
  static constexpr Clock::duration kSoon = std::chrono::microseconds(400);

  bool AwaitInput() {
    while (!looked_last_) {
      const int64_t left = std::chrono::ceil<std::chrono::milliseconds>(end_ - Clock::now()).count();
      // Once also when the time is up: that may have passed while this thread stood still.
      looked_last_ = left <= 0;
      pollfd state{socket_, POLLIN, 0};
      if (poll(&state, 1, static_cast<int>(std::clamp<int64_t>(left, 0, INT32_MAX))) > 0) return true;
    }
    return false;
  }

  const int socket_;
  Clock::time_point end_ = kNever;
  Clock::duration usual_wait_{};
  bool looked_last_ = false, late_ = false;
};

}  // namespace marble
