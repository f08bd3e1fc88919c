// The question to a node for its plain sockets (`offer.hpp`), over gRPC.
//
// Only who reaches a node directly is told of them: what stands in between was put there to be passed. So the question names the client's
// own end of the connection, which the node compares with the one that it sees.
#pragma once

#include <dirent.h>

#include <cerrno>
#include <chrono>
#include <map>
#include <memory>
#include <optional>
#include <string>
#include <string_view>
#include <utility>

#include "net/sockets/addresses.hpp"
#include "net/sockets/offer.hpp"
#include "net/sockets/tls.hpp"
#include "arrow/flight/client.h"
#include "arrow/flight/transport.h"

namespace marble {

namespace fl = arrow::flight;

// This process's ends of connections to `port` of any host, since gRPC does not say which one a client uses. The value tells whether the
// connection stays on this machine. Nothing: there is no descriptor to look with.
inline std::optional<std::map<std::string, bool>> OwnEnds(const std::string& port) {
  std::map<std::string, bool> ends;
  DIR* open = opendir("/proc/self/fd");
  if (open == nullptr) return errno == EMFILE || errno == ENFILE ? std::nullopt : std::optional(ends);
  for (const dirent* each = readdir(open); each != nullptr; each = readdir(open)) {
    const int descriptor = std::atoi(each->d_name);
    const std::string peer = NameOfPeer(descriptor);
    if (!peer.ends_with(":" + port)) continue;
    const std::string own = NameOfOwn(descriptor);
    // Connections to different hosts may share their own end.
    ends.try_emplace(own, true).first->second &= IsLocal(own, peer);
  }
  closedir(open);
  return ends;
}

// What it means that the question has failed with `why`; as `AskForSockets`.
inline arrow::Result<std::optional<SocketOffer>> Unanswered(const arrow::Status& why) {
  using Code = fl::FlightStatusCode;
  const auto detail = fl::FlightStatusDetail::UnwrapStatus(why);
  const Code code = detail == nullptr ? Code::Failed : detail->code();
  if (code == Code::Unavailable) return why;
  if (code == Code::TimedOut) return fl::internal::TransportStatus{fl::TransportStatusCode::kUnavailable, "Deadline Exceeded"}.ToStatus();
  const bool refused = why.IsNotImplemented() || code == Code::Unauthenticated || code == Code::Unauthorized ||
                       (detail != nullptr && !detail->extra_info().empty());
  if (!refused) return std::nullopt;
  return SocketOffer::None("the node refuses to name its sockets");
}

// On the connection of `client`, which adds its own headers to those of `options`.
//
// Nothing: the call broke, and the next may not. An error: nobody is there, or whoever is does not answer in time.
inline arrow::Result<std::optional<SocketOffer>> AskForSockets(fl::internal::ClientTransport* client, const fl::FlightCallOptions& options,
                                                               const std::string& port, bool tls) {
  SocketOffer offer;
  std::map<std::string, bool> named;
  // The first question may be what makes the connection.
  for (int i = 0; i < 2 && offer.empty(); ++i) {
    const auto ends = OwnEnds(port);
    if (!ends) return std::nullopt;  // Without them the node would take this for a call through a proxy.
    if (i > 0 && *ends == named) break;
    named = *ends;
    std::string body;
    for (const auto& [end, is_local] : named) body += (body.empty() ? "" : " ") + end;
    std::unique_ptr<fl::ResultStream> results;
    const arrow::Status asked = client->DoAction(options, {std::string(SocketOffer::kAction), arrow::Buffer::FromString(body)}, &results);
    const auto next = asked.ok() ? results->Next() : arrow::Result<std::unique_ptr<fl::Result>>(asked);
    if (!next.ok()) return Unanswered(next.status());
    if (*next == nullptr || (*next)->body == nullptr) return SocketOffer::None("the node refuses to name its sockets");
    offer = SocketOffer::Decode(std::string_view(*(*next)->body));
  }
  // The name of a remote node's Unix socket is free here, so any local program could listen under it.
  if (const auto end = named.find(offer.client); end == named.end() || !end->second) offer.unix_name.clear();
  if (offer.empty() || !tls) return offer;
  if (!offer.tls) return SocketOffer::None("its plain sockets are not encrypted: a proxy ends TLS before it");
  return OpenSsl::Get() == nullptr ? SocketOffer::None("TLS is on, and this program finds no OpenSSL") : offer;
}

}  // namespace marble
