// A node's plain sockets: one of TCP, and one of Unix for its own machine. Each connection carries one DoExchange or DoGet.
//
// Threads: "marble-accept", from `Listen` to `Close`, and "marble-socket" for each connection, which ends with it, at the latest in `Shutdown`.
// Invariants:
//  1. Before both ends know each other (`offer.hpp`) nothing but words of a few bytes is read, within `kGreetMs`, from `kStrangersMax`
//     connections at most.
//  2. A call's middleware judges its headers before its handler begins, as it does over gRPC.
//  3. What a handler has written reaches its client, whatever the client still sends: the socket is closed when the client has gone.
#pragma once

#include <fcntl.h>
#include <netdb.h>
#include <poll.h>
#include <pthread.h>
#include <sys/resource.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

#include <atomic>
#include <chrono>
#include <condition_variable>
#include <cstddef>
#include <functional>
#include <map>
#include <memory>
#include <mutex>
#include <set>
#include <string>
#include <system_error>
#include <thread>
#include <tuple>
#include <utility>
#include <vector>

#include "net/sockets/addresses.hpp"
#include "threads/arrivals.hpp"
#include "arrow/flight/server.h"
#include "arrow/flight/server_middleware.h"
#include "arrow/flight/transport_server.h"
#include "net/sockets/ending.hpp"
#include "net/sockets/flight_messages.hpp"
#include "net/sockets/message_socket.hpp"
#include "net/sockets/offer.hpp"
#include "net/sockets/socket_call.hpp"
#include "net/sockets/tickets.hpp"

namespace marble {

// The server's end of a call.
class ServerSocketStream final : public fl::internal::ServerDataStream {
 public:
  explicit ServerSocketStream(MessageLink* link) : link_(link) {}

  bool ReadData(fl::internal::FlightData* data) override {
    if (ended_) return false;
    MessageLink::Kind kind{};
    auto message = link_->Receive(&kind);
    ended_ = message == nullptr || kind != MessageLink::kMessage || !ReadFlightData(std::move(message), data);
    if (!ended_ && data->app_metadata != nullptr && link_->HasFrame()) data->app_metadata = std::make_shared<MetadataWithNext>(data->app_metadata);
    return !ended_;
  }
  arrow::Result<bool> WriteData(const fl::FlightPayload& payload) override {
    return SendFlightData(payload, [this](std::vector<iovec> parts, size_t front) { return link_->Send(MessageLink::kMessage, std::move(parts), front); });
  }
  arrow::Status WritesDone() override { return arrow::Status::OK(); }

 private:
  MessageLink* const link_;
  bool ended_ = false;
};

class SocketContext final : public fl::ServerCallContext {
 public:
  using Factories = std::vector<std::pair<std::string, std::shared_ptr<fl::ServerMiddlewareFactory>>>;

  // `words`: see `SocketCall::Request`; they outlive this.
  SocketContext(const MessageLink* link, std::string peer, std::string identity, const Texts& words)
      : link_(link), peer_(std::move(peer)), identity_(std::move(identity)) {
    for (size_t i = 2; i + 1 < words.size(); i += 2) headers_.emplace(words[i], words[i + 1]);
  }
  // An error refuses the call.
  arrow::Status Begin(const Factories& factories, fl::FlightMethod method) {
    for (const auto& [key, factory] : factories) {
      std::shared_ptr<fl::ServerMiddleware> made;
      ARROW_RETURN_NOT_OK(factory->StartCall({method}, *this, &made));
      if (made != nullptr) middleware_.emplace_back(key, std::move(made));
    }
    return arrow::Status::OK();
  }
  void End(const arrow::Status& status) {
    for (const auto& [key, each] : middleware_) each->CallCompleted(status);
  }

  const std::string& peer_identity() const override { return identity_; }
  const std::string& peer() const override { return peer_; }
  // Marble's clients read none.
  void AddHeader(const std::string&, const std::string&) const override {}
  void AddTrailer(const std::string&, const std::string&) const override {}
  fl::ServerMiddleware* GetMiddleware(const std::string& key) const override {
    for (const auto& [name, each] : middleware_) {
      if (name == key) return each.get();
    }
    return nullptr;
  }
  bool is_cancelled() const override { return link_->IsBroken(); }
  const fl::CallHeaders& incoming_headers() const override { return headers_; }

 private:
  const MessageLink* const link_;
  const std::string peer_, identity_;
  fl::CallHeaders headers_;
  std::vector<std::pair<std::string, std::shared_ptr<fl::ServerMiddleware>>> middleware_;
};

class SocketServer {
 public:
  // Answers one call, on its thread: a DoGet, if there is a ticket, else a DoExchange.
  using Handler = std::function<arrow::Status(const fl::ServerCallContext& context, const fl::Ticket* ticket, fl::internal::ServerDataStream* stream)>;
  // Something quicker, beside the sockets.
  struct Lift {
    std::string ucx, no_ucx;  // see `SocketOffer`
    // Takes a call over, when its client asks for that with these words. Null: it stays on the socket.
    std::function<std::unique_ptr<MessageLink>(const std::shared_ptr<MessageSocket>& socket, const Texts& words)> take;
  };
  struct Limits {
    bool tls;  // Everything is encrypted.
    int64_t message_bytes_max;
    int slow_reader_ms;  // A client that takes nothing for so long is dropped, and counted.
    std::atomic<int64_t>* slow_readers;
  };

  SocketServer(Limits limits, SocketContext::Factories factories, Handler handler, Lift lift)
      : factories_(std::move(factories)), handler_(std::move(handler)),
        state_(std::unique_ptr<State>(new State{limits, factories_, handler_, std::move(lift)})) {}
  ~SocketServer() {
    Close();
    Shutdown(std::chrono::system_clock::now());
  }

  // Only on this machine, if nothing can be listened on at `host`.
  arrow::Status Listen(const std::string& host, bool locally) {
    SocketOffer& offer = state_->offer;
    offer.tls = state_->limits.tls;
    offer.ucx = state_->lift.ucx;
    offer.no_ucx = state_->lift.no_ucx;
    offer.unix_name = "marble-" + RandomWord();
    offer.uid = std::to_string(geteuid());
    if (offer.tls && OpenSsl::Get() == nullptr) return arrow::Status::NotImplemented("TLS is on, and the node finds no OpenSSL");
    if (pipe2(state_->closing, O_CLOEXEC) != 0) return arrow::Status::IOError("the node has no more descriptors");
    const int local = locally ? ListenLocally(offer.unix_name) : -1;
    state_->listeners = ListenAt(host, &offer.port);
    if (local >= 0) state_->listeners.push_back(local);
    if (local < 0) offer.unix_name.clear();
    if (state_->listeners.empty()) {
      for (const int end : state_->closing) close(end);
      return arrow::Status::IOError("no plain socket can be listened on at ", host);
    }
    try {
      acceptor_ = std::thread([state = state_] {
        pthread_setname_np(pthread_self(), "marble-accept");
        Accept(state);
      });
    } catch (const std::system_error&) {
      for (const int each : std::exchange(state_->listeners, {})) close(each);
      for (const int end : state_->closing) close(end);
      return arrow::Status::IOError("the node could start no thread for plain sockets");
    }
    return arrow::Status::OK();
  }
  // Where they are.
  const SocketOffer& places() const { return state_->offer; }
  // For a client whose certificate says `identity`.
  SocketOffer OfferTo(const std::string& identity) {
    SocketOffer offer = state_->offer;
    std::tie(offer.name, offer.key) = state_->tickets.Make(identity);
    return offer;
  }
  // Takes no more connections.
  void Close() {
    if (!acceptor_.joinable()) return;
    // A forked child may have a copy of this end: closing it would tell nobody.
    (void)!write(state_->closing[1], "", 1);
    close(state_->closing[1]);
    acceptor_.join();
  }
  // After `Close`: waits for the calls until `deadline`, breaks them off then, and returns when their handlers have ended.
  void Shutdown(const std::chrono::system_clock::time_point& deadline) {
    const auto ended = [this] { return state_->sockets.empty(); };
    std::unique_lock lock(state_->mutex);
    if (state_->changed.wait_until(lock, deadline, ended)) return;
    lock.unlock();
    Break();
    lock.lock();
    state_->changed.wait(lock, ended);
  }
  // Breaks all calls off, and those that still come.
  void Break() {
    const std::lock_guard lock(state_->mutex);
    state_->stopping = true;
    for (MessageSocket* socket : state_->sockets) socket->Break();
  }

 private:
  static constexpr int kGreetMs = 5000, kDrainMs = 5000, kStrangersMax = 256, kBacklog = 1024;
  static constexpr int64_t kWordsMax = 4 << 20, kNameMax = 256;  // a ticket of Flight's may have 2 MiB

  // Shared with the threads, which may take a moment longer than their calls.
  struct State {
    const Limits limits;
    const SocketContext::Factories& factories;  // this and the next for as long as there are calls
    const Handler& handler;
    const Lift lift;
    SocketOffer offer{};  // without a ticket
    SocketTickets tickets{};
    int closing[2] = {-1, -1};  // a pipe that says when to end
    std::vector<int> listeners{};
    std::mutex mutex{};  // guards the next
    std::condition_variable changed{};
    std::set<MessageSocket*> sockets{};  // of calls, and of those that have not greeted yet
    int strangers = 0;
    bool stopping = false;
  };

  static int ListenLocally(const std::string& name) {
    sockaddr_un address{};
    address.sun_family = AF_UNIX;
    // Behind a zero: the name is in no folder, and gone with its socket.
    name.copy(address.sun_path + 1, sizeof(address.sun_path) - 1);
    const auto size = static_cast<socklen_t>(offsetof(sockaddr_un, sun_path) + 1 + name.size());
    return ListenOn(AF_UNIX, reinterpret_cast<sockaddr*>(&address), size);
  }
  // At one free port, on each address of `host` where that is possible, as gRPC does.
  static std::vector<int> ListenAt(const std::string& host, std::string* port) {
    addrinfo wanted{}, *found = nullptr;
    wanted.ai_socktype = SOCK_STREAM;
    wanted.ai_flags = AI_PASSIVE;
    // gRPC takes the one for the other, too: everybody.
    const bool all = host == "0.0.0.0" || host == "::" || host == "[::]";
    if (getaddrinfo(all ? "::" : host.c_str(), "0", &wanted, &found) != 0) return {};
    std::vector<int> listeners;
    const auto add = [&](sockaddr* address, socklen_t size) {
      static_assert(offsetof(sockaddr_in, sin_port) == offsetof(sockaddr_in6, sin6_port));
      if (!listeners.empty()) reinterpret_cast<sockaddr_in*>(address)->sin_port = htons(static_cast<uint16_t>(std::stoi(*port)));
      const int listener = ListenOn(address->sa_family, address, size);
      if (listener < 0) return;
      listeners.push_back(listener);
      const std::string name = NameOfOwn(listener);
      *port = name.substr(name.rfind(':') + 1);
    };
    for (const addrinfo* each = found; each != nullptr; each = each->ai_next) add(each->ai_addr, each->ai_addrlen);
    freeaddrinfo(found);
    if (listeners.empty() && all) {
      sockaddr_in any{};
      any.sin_family = AF_INET;
      add(reinterpret_cast<sockaddr*>(&any), sizeof(any));
    }
    return listeners;
  }
  static int ListenOn(int family, const sockaddr* address, socklen_t size) {
    const int listener = socket(family, SOCK_STREAM | SOCK_CLOEXEC | SOCK_NONBLOCK, 0);
    if (listener < 0) return -1;
    const int off = 0;
    if (family == AF_INET6) setsockopt(listener, IPPROTO_IPV6, IPV6_V6ONLY, &off, sizeof(off));
    if (bind(listener, address, size) == 0 && listen(listener, kBacklog) == 0) return listener;
    close(listener);
    return -1;
  }

  static void Accept(const std::shared_ptr<State>& state) {
    std::vector<pollfd> ends{{state->closing[0], POLLIN, 0}};
    for (const int listener : state->listeners) ends.push_back({listener, POLLIN, 0});
    while (ends[0].revents == 0) {
      if (poll(ends.data(), ends.size(), -1) < 0) continue;
      for (size_t i = 1; i < ends.size(); ++i) {
        if (ends[i].revents == 0) continue;
        const int made = accept4(ends[i].fd, nullptr, nullptr, SOCK_CLOEXEC);
        if (made >= 0) {
          Take(state, made);
        } else if (errno == EMFILE || errno == ENFILE || errno == ENOMEM || errno == ENOBUFS) {
          std::this_thread::sleep_for(std::chrono::milliseconds(10));  // It is still there, and so would be the news of it.
        }
      }
    }
    for (const pollfd& end : ends) close(end.fd);
  }
  // Whether half of the descriptors that the process may have are in use, by whomever: a new one gets the lowest number that is free. The
  // rest is for files, and for Flight, over which further clients go on, and whose connections can be dropped.
  static bool IsCrowded(int newest) {
    rlimit limit{};
    return getrlimit(RLIMIT_NOFILE, &limit) == 0 && static_cast<rlim_t>(newest) >= limit.rlim_cur / 2;
  }
  static void Take(const std::shared_ptr<State>& state, int made) {
    auto socket = std::make_shared<MessageSocket>(made, state->limits.message_bytes_max);
    const std::string peer = NameOfPeer(made);
    {
      const std::lock_guard lock(state->mutex);
      if (state->stopping || state->strangers >= kStrangersMax || IsCrowded(made)) return;
      ++state->strangers;
      state->sockets.insert(socket.get());
    }
    const auto leave = [](const std::shared_ptr<State>& from, MessageSocket* who) {
      const std::lock_guard lock(from->mutex);
      from->sockets.erase(who);
      from->changed.notify_all();
    };
    try {
      std::thread([state, socket, peer, leave] {
        pthread_setname_np(pthread_self(), "marble-socket");
        Serve(*state, socket, peer);
        leave(state, socket.get());
      }).detach();
    } catch (const std::system_error&) {
      // There are no more threads: the client goes on over Flight.
      {
        const std::lock_guard lock(state->mutex);
        --state->strangers;
      }
      leave(state, socket.get());
    }
  }

  static void Serve(State& state, const std::shared_ptr<MessageSocket>& socket, const std::string& peer) {
    std::string name;
    Texts words;
    std::unique_ptr<MessageLink> lifted;
    const bool known = Greet(state, socket, &name, &words, &lifted);
    {
      const std::lock_guard lock(state.mutex);
      --state.strangers;
    }
    if (!known) return;
    MessageLink* const link = lifted == nullptr ? socket.get() : lifted.get();
    socket->ReadUntil(SocketReader::kNever);
    link->LimitWrites(state.limits.slow_reader_ms);
    if (!HasFewHeaders(words)) return End(link, Misuse("headers of more than 16 KiB"));
    SocketContext context(link, peer, state.tickets.IdentityOf(name), words);
    const bool gets = words[0] == SocketCall::kGet;
    arrow::Status status = context.Begin(state.factories, gets ? fl::FlightMethod::DoGet : fl::FlightMethod::DoExchange);
    if (status.ok()) {
      ServerSocketStream stream(link);
      const fl::Ticket ticket{words[1]};
      status = state.handler(context, gets ? &ticket : nullptr, &stream);
      if (!link->refusal().empty()) status = Misuse(link->refusal(), "message_too_large");
    }
    context.End(status);
    if (link->unread()) ++*state.limits.slow_readers;
    End(link, status);
  }
  static void End(MessageLink* link, const arrow::Status& status) {
    if (link->Send(MessageLink::kEnd, EncodeEnding(status))) link->Finish(std::chrono::milliseconds(kDrainMs));
  }
  // As gRPC counts them (RFC 7541, 4.1): they become objects of Python's before anybody has looked at a token.
  static bool HasFewHeaders(const Texts& words) {
    constexpr size_t kBytesMax = 16 << 10, kBytesEach = 32;
    size_t bytes = 0;
    for (size_t i = 2; i + 1 < words.size(); i += 2) bytes += words[i].size() + words[i + 1].size() + kBytesEach;
    return bytes <= kBytesMax;
  }
  static bool Greet(State& state, const std::shared_ptr<MessageSocket>& socket, std::string* name, Texts* words, std::unique_ptr<MessageLink>* lifted) {
    socket->ReadUntil(SocketReader::Clock::now() + std::chrono::milliseconds(kGreetMs));
    std::string said;
    if (state.limits.tls) {
      if (!socket->EncryptFor(&state.tickets, name)) return false;
    } else {
      if (!socket->Hear(name, kNameMax)) return false;
      const std::string key = state.tickets.KeyOf(*name);
      if (key.empty() || !socket->Send(MessageSocket::kWords, key)) return false;
    }
    for (bool asked = false;; asked = true) {
      if (!socket->Hear(&said, kWordsMax)) return false;
      *words = Split(said);
      if (asked || state.lift.take == nullptr || words->empty() || words->front() != SocketOffer::kUcx) break;
      *lifted = state.lift.take(socket, *words);
    }
    return words->size() >= 2 && ((*words)[0] == SocketCall::kGet || (*words)[0] == SocketCall::kExchange);
  }

  const SocketContext::Factories factories_;
  const Handler handler_;
  const std::shared_ptr<State> state_;
  std::thread acceptor_;
};

}  // namespace marble
