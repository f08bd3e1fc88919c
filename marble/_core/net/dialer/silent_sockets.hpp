// Gives up TCP sockets whose other end acknowledges nothing, but not those whose other end only takes nothing for a while.
//
// TCP_USER_TIMEOUT would do the first. It also ends a connection whose window stays closed for as long, with all that waits in it, and a closed
// window is how a slow receiver holds a plain socket back.
//
// Threads: "marble-silence", while there are such sockets. The kernel tells nobody of what does not come, so it looks eight times within a timeout.
// Ownership: it keeps no socket. Thread safety: all of it.
#pragma once

#include <netinet/in.h>
#include <netinet/tcp.h>
#include <pthread.h>
#include <sys/socket.h>

#include <algorithm>
#include <chrono>
#include <condition_variable>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <mutex>
#include <optional>
#include <system_error>
#include <thread>
#include <vector>

#include "net/sockets/message_socket.hpp"

namespace marble {

// Of Linux's `tcp_info`, which glibc's headers have only in part. What an older kernel does not tell keeps its value.
struct TcpState {
  uint8_t before_probes[3], probes = 0, before_unacked[20];
  uint32_t unacked = 0;
  uint8_t before_bytes_acked[92];
  uint64_t bytes_acked = 0;
  uint8_t before_window[100];
  uint32_t window = 1;

  // Whether the other end's kernel owes an answer. A single question for a window may be under way, or lost, and the next one minutes away.
  bool is_owed() const { return (unacked > 0 && window > 0) || probes > 1; }
};
static_assert(offsetof(TcpState, unacked) == offsetof(tcp_info, tcpi_unacked) && offsetof(TcpState, bytes_acked) == 120 && sizeof(TcpState) == 232);

class SilentSockets {
 public:
  static SilentSockets& Get() {
    static auto* sockets = new SilentSockets;  // Threads may still call when the program ends.
    return *sockets;
  }

  // `socket` is given up when an answer has been owed for `timeout`, or an eighth more.
  void Watch(const std::shared_ptr<MessageSocket>& socket, std::chrono::milliseconds timeout) {
    socket->LimitDelivery(timeout);
    const std::lock_guard lock(mutex_);
    try {
      if (!runs_) std::thread([this] { Run(); }).detach();
      runs_ = true;
    } catch (const std::system_error&) {
      // There are no more threads. The next socket tries again.
    }
    watched_.push_back({socket, timeout});
    if (const auto due = Clock::now() + timeout / kLooks; due < next_look_) {
      next_look_ = due;
      sooner_.notify_one();
    }
  }

 private:
  using Clock = std::chrono::steady_clock;
  static constexpr int kLooks = 8;

  struct Watched {
    std::weak_ptr<MessageSocket> socket;
    Clock::duration timeout;
    uint64_t bytes_acked = 0;
    std::optional<Clock::time_point> owed_since{};

    // False: it is gone, or given up now.
    bool Look(Clock::time_point now) {
      const auto open = socket.lock();
      TcpState state;
      socklen_t size = sizeof(state);
      if (open == nullptr || getsockopt(open->descriptor(), IPPROTO_TCP, TCP_INFO, &state, &size) != 0) return false;
      if (!state.is_owed() || state.bytes_acked != bytes_acked) owed_since.reset();
      if (state.is_owed() && !owed_since) owed_since = now;
      bytes_acked = state.bytes_acked;
      if (!owed_since || now - *owed_since < timeout) return true;
      open->GiveUp();
      return false;
    }
  };

  void Run() {
    pthread_setname_np(pthread_self(), "marble-silence");
    std::unique_lock lock(mutex_);
    while (!watched_.empty()) {
      while (Clock::now() < next_look_) sooner_.wait_until(lock, Clock::time_point(next_look_));
      const auto now = Clock::now();
      next_look_ = Clock::time_point::max();
      std::vector<Watched> left;
      for (Watched& each : watched_) {
        if (!each.Look(now)) continue;
        next_look_ = std::min(next_look_, now + each.timeout / kLooks);
        left.push_back(std::move(each));
      }
      watched_.swap(left);
    }
    runs_ = false;
  }

  std::mutex mutex_;
  std::condition_variable sooner_;
  std::vector<Watched> watched_;
  Clock::time_point next_look_ = Clock::time_point::max();
  bool runs_ = false;
};

}  // namespace marble
