// A connection to a host by its name, within a time.
#pragma once

#include <fcntl.h>
#include <netdb.h>
#include <poll.h>
#include <pthread.h>
#include <sys/socket.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <chrono>
#include <condition_variable>
#include <memory>
#include <mutex>
#include <string>
#include <system_error>
#include <thread>
#include <vector>

namespace marble {

// Who is behind a name. Nothing ends a question to a name server early, so a thread of its own asks, and outlives who gives up.
class NameLookup {
 public:
  using Clock = std::chrono::steady_clock;

  // Null: nobody, or no name server answers.
  static std::shared_ptr<NameLookup> Find(const std::string& host, const std::string& port, Clock::time_point end) {
    const auto lookup = std::make_shared<NameLookup>();
    lookup->Ask(host, port, AI_NUMERICHOST);
    if (lookup->error_ != 0) {
      try {
        std::thread([lookup, host, port] {
          pthread_setname_np(pthread_self(), "marble-lookup");
          lookup->Ask(host, port, 0);
        }).detach();
      } catch (const std::system_error&) {
        lookup->Ask(host, port, 0);  // There are no more threads.
      }
      std::unique_lock lock(lookup->mutex_);
      if (!lookup->answered_.wait_until(lock, end, [&] { return lookup->done_; }) || lookup->error_ != 0) return nullptr;
    }
    return lookup;
  }
  ~NameLookup() {
    if (found_ != nullptr) freeaddrinfo(found_);
  }
  std::vector<const addrinfo*> addresses() const {
    std::vector<const addrinfo*> all;
    for (const addrinfo* each = found_; each != nullptr; each = each->ai_next) all.push_back(each);
    return all;
  }

 private:
  void Ask(const std::string& host, const std::string& port, int flags) {
    addrinfo wanted{}, *found = nullptr;
    wanted.ai_socktype = SOCK_STREAM;
    wanted.ai_flags = flags;
    const int error = getaddrinfo(host.c_str(), port.c_str(), &wanted, &found);
    const std::lock_guard lock(mutex_);
    error_ = error;
    found_ = error == 0 ? found : nullptr;
    done_ = flags == 0;
    answered_.notify_all();
  }

  std::mutex mutex_;
  std::condition_variable answered_;
  bool done_ = false;
  int error_ = 0;
  addrinfo* found_ = nullptr;
};

// Connects `socket` until then. False: that was not possible.
inline bool TryAddress(int socket, const addrinfo& address, NameLookup::Clock::time_point end) {
  if (connect(socket, address.ai_addr, address.ai_addrlen) == 0) return true;
  if (errno != EINPROGRESS) return false;
  pollfd state{socket, POLLOUT, 0};
  while (true) {
    const auto left = std::chrono::ceil<std::chrono::milliseconds>(end - NameLookup::Clock::now()).count();
    // It looks also when the time is up: that may have passed while this thread stood still, and the connection is long there.
    const int ready = poll(&state, 1, static_cast<int>(std::max<int64_t>(left, 0)));
    if (ready > 0) break;
    if (ready == 0 || errno != EINTR) return false;
  }
  int error = 0;
  socklen_t size = sizeof(error);
  return getsockopt(socket, SOL_SOCKET, SO_ERROR, &error, &size) == 0 && error == 0;
}

// A connected socket, or -1, by `end`. Each address of the host has its share of `time`, which begins when a name server has told of them.
inline int Connect(const std::string& host, const std::string& port, NameLookup::Clock::duration time, NameLookup::Clock::time_point end) {
  const auto lookup = NameLookup::Find(host, port, end);
  if (lookup == nullptr) return -1;
  end = std::min(end, NameLookup::Clock::now() + time);
  const auto addresses = lookup->addresses();
  for (size_t i = 0; i < addresses.size(); ++i) {
    const int made = socket(addresses[i]->ai_family, SOCK_STREAM | SOCK_CLOEXEC | SOCK_NONBLOCK, addresses[i]->ai_protocol);
    if (made < 0) continue;
    const auto now = NameLookup::Clock::now();
    if (TryAddress(made, *addresses[i], now + (end - now) / static_cast<int64_t>(addresses.size() - i))) {
      fcntl(made, F_SETFL, fcntl(made, F_GETFL) & ~O_NONBLOCK);
      return made;
    }
    close(made);
  }
  return -1;
}

}  // namespace marble
