// Which nodes have plain sockets, for all clients of this process.
//
// Thread safety: all of it.
// Invariants:
//  1. A call that finds no plain socket goes over gRPC, and loses no more time than an attempt to connect may take, beside the question.
//  2. Who does not answer in time is not called over gRPC either: it is busy or stands still, and a stream that waited for it there would stay.
//  3. Only who reaches a node directly is told of its sockets (`Gate::DoAction`): what stands in between was put there to be passed.
//  4. A Unix socket is used only if the node is on this machine (`AskForSockets`) and the node's user owns it.
#pragma once

#include <fcntl.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <chrono>
#include <cstddef>
#include <functional>
#include <map>
#include <memory>
#include <mutex>
#include <optional>
#include <string>
#include <tuple>
#include <utility>

#include "net/sockets/addresses.hpp"
#include "net/sockets/message_socket.hpp"
#include "net/sockets/offer.hpp"
#include "net/sockets/socket_call.hpp"
#include "net/ucx/link.hpp"
#include "net/dialer/connecting.hpp"
#include "net/dialer/silent_sockets.hpp"
#include "net/dialer/ways.hpp"

namespace marble {

// Where a call goes, and how long it may take to get there, and to have acknowledged what was sent.
struct CallPlace {
  std::string host, port;
  std::string identity{};  // by which certificates the two ends know each other
  int connect_ms = 2000, unacknowledged_ms = 2000;
  std::function<void(std::shared_ptr<void>)> keep{};  // has its client hold what would else begin anew for each call
};

class SocketPlaces {
 public:
  // As `AskForSockets`, within that time.
  using Ask = std::function<arrow::Result<std::optional<SocketOffer>>(std::chrono::milliseconds time)>;

  static SocketPlaces& Get() {
    static auto* places = new SocketPlaces;  // Threads may still call when the program ends.
    return *places;
  }

  // Null: gRPC is to carry the call. An error: nobody is there. `timeout`: of the whole call, if it is not negative.
  arrow::Result<std::unique_ptr<SocketCall>> Open(const CallPlace& place, const Ask& ask, const SocketCall::Request& request,
                                                  std::chrono::milliseconds timeout) {
    Known known = Find(place);
    own_ = {};
    ARROW_ASSIGN_OR_RAISE(auto socket, Connect(place, ask, request, timeout, known));
    own_ = std::move(known.way);
    if (socket == nullptr) return nullptr;
    if (timeout.count() > 0) socket->ReadUntil(Clock::now() + timeout);
    return std::make_unique<SocketCall>(std::move(socket));
  }

  // What this thread's last stream has taken.
  static Way Own() { return own_; }
  // What the last stream there has taken, of whomever.
  Way To(const std::string& host, const std::string& port) {
    const std::lock_guard lock(mutex_);
    const Known* last = nullptr;
    for (auto each = known_.lower_bound({host, port, ""}); each != known_.end(); ++each) {
      if (std::get<0>(each->first) != host || std::get<1>(each->first) != port) break;
      if (last == nullptr || each->second.kept > last->kept) last = &each->second;
    }
    return last == nullptr ? Way{} : last->way;
  }

 private:
  using Clock = std::chrono::steady_clock;
  static constexpr std::chrono::milliseconds kConnectMin{50}, kPauseMin{500}, kPauseMax{60'000};
  static constexpr size_t kKnownMax = 4096, kKeyMax = 4096;

  struct Known {
    SocketOffer offer{};
    Clock::time_point ask_again{};
    std::chrono::milliseconds pause = kPauseMin;
    std::string unreached{};  // the port that the pause is for, if the node has one
    Way way{};
    Clock::time_point kept{};
  };

  arrow::Result<std::shared_ptr<MessageLink>> Connect(const CallPlace& place, const Ask& ask, const SocketCall::Request& request,
                                                      std::chrono::milliseconds timeout, Known& known) {
    const std::chrono::milliseconds most(place.connect_ms);
    const auto begun = Clock::now(), call_end = timeout.count() > 0 ? begun + timeout : Clock::time_point::max();
    auto end = std::min(call_end, begun + most);
    const bool pauses = known.offer.empty() && begun < known.ask_again;
    // An exchange may stay for days where it begins, so it asks whether what is known still holds.
    if (pauses && request.method != SocketCall::kExchange) return nullptr;
    if (!known.offer.empty() && begun < known.ask_again) {
      // Perhaps only the way to them is closed: then there must be time to ask.
      const auto half = begun + (end - begun) / 2;
      if (auto link = Greet(place, known.offer, request, half - begun, half, end, &known.way)) {
        Keep(place, known);
        return link;
      }
    }
    // It may have been started anew.
    const auto asked = Clock::now();
    ARROW_ASSIGN_OR_RAISE(const auto answer, ask(Left(end)));
    const bool says = answer.has_value();
    known.offer = answer.value_or(SocketOffer::None("the node gave no answer"));
    if (pauses && !known.unreached.empty() && known.offer.port == known.unreached) return nullptr;
    known.way = {"grpc", known.offer.why};
    const auto took = Clock::now() - asked;
    end = std::min(call_end, end + took);  // What a slow answer has left would make a busy node look like a firewall.
    std::shared_ptr<MessageLink> link;
    if (!known.offer.empty()) link = Greet(place, known.offer, request, kConnectMin + 4 * took, end, end, &known.way);
    if (link != nullptr) {
      known.pause = kPauseMin;
      known.ask_again = asked + std::chrono::seconds(SocketOffer::kHoldsS - 60);
    } else {
      if (!known.offer.empty()) {
        known.way = {"grpc", "its port " + known.offer.port + ", for plain sockets, was not reached when the stream began: a firewall, or the node is short of file descriptors?"};
      }
      // That there are none seldom changes. That none is reached may: the node was busy.
      known.pause = says && known.offer.empty() ? kPauseMax : std::min(2 * known.pause, kPauseMax);
      known.unreached = known.offer.port;
      known.offer = {};
      known.ask_again = Clock::now() + known.pause;
    }
    Keep(place, known);
    return link;
  }

  void Keep(const CallPlace& place, const Known& known) {
    const std::lock_guard lock(mutex_);
    if (known_.size() >= kKnownMax) known_.clear();
    (known_[{place.host, place.port, place.identity}] = known).kept = Clock::now();
  }

  Known Find(const CallPlace& place) {
    const std::lock_guard lock(mutex_);
    const auto found = known_.find({place.host, place.port, place.identity});
    return found == known_.end() ? Known{} : found->second;
  }

  // Null: there is no way to it. It must take the connection within `connect_time`, and say who it is until `hear_end`.
  static std::shared_ptr<MessageLink> Greet(const CallPlace& place, const SocketOffer& offer, const SocketCall::Request& request,
                                            Clock::duration connect_time, Clock::time_point hear_end, Clock::time_point end, Way* way) {
    bool is_here = false;
    for (const bool local : {true, false}) {
      if ((local ? offer.unix_name : offer.port).empty()) continue;
      const int made = local ? ConnectLocally(offer, &is_here) : marble::Connect(place.host, offer.port, connect_time, hear_end);
      if (made < 0) continue;
      auto socket = std::make_shared<MessageSocket>(made, INT32_MAX);
      if (!local) SilentSockets::Get().Watch(socket, std::chrono::milliseconds(place.unacknowledged_ms));
      socket->ReadUntil(hear_end);
      std::string answer;
      if (offer.tls) {
        if (!socket->EncryptAs(offer.name, offer.key)) continue;
      } else if (!socket->Send(MessageSocket::kWords, offer.name) || !socket->Hear(&answer, kKeyMax) || answer != offer.key) {
        continue;
      }
      std::shared_ptr<MessageLink> link = socket;
      *way = {local ? "unix" : "tcp", offer.no_ucx};
      if (!local && offer.ucx.empty() && offer.no_ucx.empty() && HasRdma()) way->why = "this machine has a device for RDMA, and ucx is off there";
      if (!local && is_here) *way = {"tcp", "its Unix socket did not answer when the stream began"};
      if (!offer.ucx.empty()) Lift(place, socket, offer.ucx == "auto", local, end, &link, way);
      if (!socket->Send(MessageLink::kWords, Joined(request.Words()))) continue;
      socket->ReadUntil(SocketReader::kNever);
      return link;
    }
    return nullptr;
  }
  // Lets UCX carry what began on `socket`, if that is possible, and as far as it is known sensible.
  static void Lift(const CallPlace& place, const std::shared_ptr<MessageSocket>& socket, bool rdma, bool local, Clock::time_point end,
                   std::shared_ptr<MessageLink>* link, Way* way) {
    if (rdma && local) return;  // Nothing is quicker there.
    if (rdma && !HasRdma()) {
      way->why = "this machine has no device for RDMA";
      return;
    }
    // The first time the library is loaded, which may take longer than an attempt to connect.
    const auto begun = Clock::now();
    const UcxReach reach = rdma ? UcxReach::kRdma : ReachTo(NameOfPeer(socket->descriptor()));
    const auto worker = UcxWorker::Get(reach, &way->why);
    if (worker != nullptr && place.keep) place.keep(worker);
    end += Clock::now() - begun;
    socket->ReadUntil(end);
    if (auto lifted = UcxLink::Offer(socket, reach, INT32_MAX, end, &way->why)) {
      *way = {"ucx", lifted->DescribeWay()};
      *link = std::move(lifted);
    }
  }
  // Connects to the node's Unix socket, or returns -1. `is_here`: whether it exists, so that a later attempt may succeed.
  static int ConnectLocally(const SocketOffer& offer, bool* is_here) {
    const std::string& name = offer.unix_name;
    sockaddr_un address{};
    address.sun_family = AF_UNIX;
    name.copy(address.sun_path + 1, sizeof(address.sun_path) - 1);
    const auto size = static_cast<socklen_t>(offsetof(sockaddr_un, sun_path) + 1 + name.size());
    // Where too many wait it says so at once.
    const int made = socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC | SOCK_NONBLOCK, 0);
    if (made < 0) return -1;
    const bool connected = connect(made, reinterpret_cast<const sockaddr*>(&address), size) == 0;
    *is_here = connected ? IsOwnedBy(made, offer.uid) : errno == EAGAIN;
    if (!connected || !*is_here) {
      close(made);
      return -1;
    }
    fcntl(made, F_SETFL, fcntl(made, F_GETFL) & ~O_NONBLOCK);
    return made;
  }
  static bool IsOwnedBy(int socket, const std::string& uid) {
    ucred owner{};
    socklen_t size = sizeof(owner);
    return getsockopt(socket, SOL_SOCKET, SO_PEERCRED, &owner, &size) == 0 && std::to_string(owner.uid) == uid;
  }
  // At least a moment: no time would mean for ever.
  static std::chrono::milliseconds Left(Clock::time_point end) {
    return std::max(std::chrono::milliseconds(1), std::chrono::ceil<std::chrono::milliseconds>(end - Clock::now()));
  }

  static inline thread_local Way own_;
  std::mutex mutex_;
  std::map<std::tuple<std::string, std::string, std::string>, Known> known_;  // by host, port and identity
};

}  // namespace marble
