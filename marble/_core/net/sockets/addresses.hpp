// Names of sockets' ends, as gRPC's server has them.
#pragma once

#include <arpa/inet.h>
#include <netinet/in.h>
#include <sys/socket.h>

#include <cstring>
#include <string>
#include <string_view>

namespace marble {

// "" if it has none.
inline std::string NameOf(const sockaddr_storage& address) {
  char text[INET6_ADDRSTRLEN] = {};
  if (address.ss_family == AF_INET) {
    const auto& plain = reinterpret_cast<const sockaddr_in&>(address);
    inet_ntop(AF_INET, &plain.sin_addr, text, sizeof(text));
    return "ipv4:" + std::string(text) + ":" + std::to_string(ntohs(plain.sin_port));
  }
  if (address.ss_family == AF_UNIX) return "unix:";
  if (address.ss_family != AF_INET6) return "";
  const auto& plain = reinterpret_cast<const sockaddr_in6&>(address);
  if (IN6_IS_ADDR_V4MAPPED(&plain.sin6_addr)) {
    inet_ntop(AF_INET, plain.sin6_addr.s6_addr + 12, text, sizeof(text));
    return "ipv4:" + std::string(text) + ":" + std::to_string(ntohs(plain.sin6_port));
  }
  inet_ntop(AF_INET6, &plain.sin6_addr, text, sizeof(text));
  return "ipv6:%5B" + std::string(text) + "%5D:" + std::to_string(ntohs(plain.sin6_port));
}

inline std::string NameOfPeer(int socket) {
  sockaddr_storage address{};
  socklen_t size = sizeof(address);
  return getpeername(socket, reinterpret_cast<sockaddr*>(&address), &size) == 0 ? NameOf(address) : "";
}
inline std::string NameOfOwn(int socket) {
  sockaddr_storage address{};
  socklen_t size = sizeof(address);
  return getsockname(socket, reinterpret_cast<sockaddr*>(&address), &size) == 0 ? NameOf(address) : "";
}

// Whether an end, as `NameOf` has it, is a loopback address.
inline bool IsLoopback(std::string_view end) { return end.starts_with("ipv4:127.") || end.starts_with("ipv6:%5B::1%5D"); }

// Whether a TCP connection with these two ends stays within this machine's network namespace.
inline bool IsLocal(std::string_view own, std::string_view peer) {
  return IsLoopback(peer) || own.substr(0, own.rfind(':')) == peer.substr(0, peer.rfind(':'));
}

}  // namespace marble
