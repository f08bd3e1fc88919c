// Who may open plain sockets: those who have proved over Flight who they are, each by a name and a key of its own.
//
// Thread safety: all of it.
// Invariant: a ticket ends after `kHoldsS`, so that a certificate that counts no more opens nothing for long.
#pragma once

#include <chrono>
#include <cstddef>
#include <deque>
#include <mutex>
#include <string>
#include <unordered_map>
#include <utility>

#include "net/sockets/offer.hpp"
#include "net/sockets/tls.hpp"

namespace marble {

class SocketTickets final : public TlsSession::Keys {
 public:
  // For who is called `identity` by his certificate. Empty if the system has no chance to give.
  std::pair<std::string, std::string> Make(const std::string& identity) {
    const auto now = Clock::now();
    std::string name = RandomWord(), key = RandomWord() + RandomWord();
    if (name.empty() || key.size() < 2 * name.size()) return {};
    const std::lock_guard lock(mutex_);
    while (!order_.empty() && (order_.size() >= kTicketsMax || order_.front().first < now)) {
      tickets_.erase(order_.front().second);
      order_.pop_front();
    }
    const auto end = now + std::chrono::seconds(SocketOffer::kHoldsS);
    tickets_[name] = {key, identity, end};
    order_.emplace_back(end, name);
    return {name, key};
  }
  std::string KeyOf(const std::string& name) override { return Find(name).key; }
  std::string IdentityOf(const std::string& name) { return Find(name).identity; }

 private:
  using Clock = std::chrono::steady_clock;
  static constexpr size_t kTicketsMax = 65536;

  struct Ticket {
    std::string key, identity;
    Clock::time_point end{};
  };

  Ticket Find(const std::string& name) {
    const std::lock_guard lock(mutex_);
    const auto found = tickets_.find(name);
    return found == tickets_.end() || found->second.end < Clock::now() ? Ticket{} : found->second;
  }

  std::mutex mutex_;
  std::unordered_map<std::string, Ticket> tickets_;
  std::deque<std::pair<Clock::time_point, std::string>> order_;  // ends and names, oldest first
};

}  // namespace marble
