// The question to a node for its plain sockets (`offer.hpp`), over gRPC.
//
// Only who reaches a node directly is told of them: what stands in between was put there to be passed. So the question names the client's
// own end of the connection, which the node compares with the one that it sees.
#pragma once

#include <dirent.h>

#include <chrono>
#include <functional>
#include <memory>
#include <string>
#include <string_view>
#include <utility>

#include "../sockets/addresses.hpp"
#include "../sockets/offer.hpp"
#include "../sockets/tls.hpp"
#include "arrow/flight/transport.h"
#include "call.hpp"
#include "grpc_exchange.hpp"

namespace marble {

// An error: nobody is there, or whoever is does not answer in time. `says`: whether the node has answered, be it that it has none.
using Ask = std::function<arrow::Result<SocketOffer>(const CallPlace& place, const CallHeaders& headers, std::chrono::milliseconds time, bool* says)>;

constexpr size_t kOfferMax = 4096;

inline SocketOffer NoOffer(bool says) { return SocketOffer::None(says ? "the node is of an earlier version" : "the node gave no answer"); }

// On a connection of its own, without TLS.
inline arrow::Result<SocketOffer> AskPlainly(const CallPlace& place, const CallHeaders& headers, std::chrono::milliseconds time, bool* says) {
  CallPlace asked = place;
  asked.path = "/arrow.flight.protocol.FlightService/DoAction";
  asked.connect_ms = static_cast<int>(time.count());
  ARROW_ASSIGN_OR_RAISE(const auto call, GrpcCall::Open(asked, ForGrpc(headers)));
  call->ReadUntil(SocketReader::Clock::now() + time);
  fl::Action action;
  action.type = std::string(SocketOffer::kAction);
  action.body = arrow::Buffer::FromString(call->own_name());
  ARROW_ASSIGN_OR_RAISE(std::string message, action.SerializeToString());
  call->Send({{message.data(), message.size()}});
  call->FinishSending();
  const auto answer = call->Receive();
  *says = answer != nullptr || !call->trailers().empty();
  if (!*says && call->late()) return arrow::Status::IOError("Deadline Exceeded");
  if (answer == nullptr || answer->size() > static_cast<int64_t>(kOfferMax)) return NoOffer(*says);
  const auto result = fl::Result::Deserialize(std::string_view(*answer));
  return result.ok() && result->body != nullptr ? SocketOffer::Decode(std::string_view(*result->body)) : NoOffer(*says);
}

// This process's ends of connections to `port` of whatever host.
inline std::string OwnEnds(const std::string& port) {
  std::string ends;
  DIR* open = opendir("/proc/self/fd");
  if (open == nullptr) return ends;
  for (const dirent* each = readdir(open); each != nullptr; each = readdir(open)) {
    const int descriptor = std::atoi(each->d_name);
    const std::string peer = NameOfPeer(descriptor);
    if (peer.size() <= port.size() || peer.compare(peer.size() - port.size() - 1, std::string::npos, ":" + port) != 0) continue;
    ends += (ends.empty() ? "" : " ") + NameOfOwn(descriptor);
  }
  closedir(open);
  return ends;
}

// On the connection of `client`, which has TLS and adds its own headers to those of `call`.
inline arrow::Result<SocketOffer> AskThrough(fl::internal::ClientTransport* client, const fl::FlightCallOptions& call, const std::string& port,
                                             std::chrono::milliseconds time, bool* says) {
  fl::FlightCallOptions options;
  options.timeout = std::chrono::duration<double>(time);
  options.headers = call.headers;
  SocketOffer offer;
  // The first question may be what makes the connection.
  for (int i = 0; i < 2 && offer.empty(); ++i) {
    std::unique_ptr<fl::ResultStream> results;
    const arrow::Status asked = client->DoAction(options, {std::string(SocketOffer::kAction), arrow::Buffer::FromString(OwnEnds(port))}, &results);
    auto next = asked.ok() ? results->Next() : arrow::Result<std::unique_ptr<fl::Result>>(asked);
    const auto detail = fl::FlightStatusDetail::UnwrapStatus(next.status());
    const bool silent = detail != nullptr && detail->code() == fl::FlightStatusCode::TimedOut;
    if (silent || (detail != nullptr && detail->code() == fl::FlightStatusCode::Unavailable)) return next.status();
    *says = true;
    if (!next.ok() || *next == nullptr || (*next)->body == nullptr) return NoOffer(*says);
    offer = SocketOffer::Decode(std::string_view(*(*next)->body));
  }
  if (offer.empty()) return offer;
  if (!offer.tls) return SocketOffer::None("its plain sockets are not encrypted: a proxy ends TLS before it");
  return OpenSsl::Get() == nullptr ? SocketOffer::None("TLS is on, and this program finds no OpenSSL") : offer;
}

}  // namespace marble
