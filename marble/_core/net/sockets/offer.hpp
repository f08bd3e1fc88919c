// What a node tells its clients over Flight of its plain sockets: where they are, and a ticket by which both ends know each other.
//
// Without TLS who connects says the ticket's name, and hears its key: so nothing is said to another program that has got the port since.
// With TLS both prove that they know the key (`tls.hpp`). Only then comes the call, whose headers are judged as those over gRPC.
#pragma once

#include <sys/random.h>

#include <string>
#include <string_view>

#include "net/sockets/texts.hpp"

namespace marble {

struct SocketOffer {
  // Its body has the client's own ends of connections to the node, as gRPC names them, and spaces between them. Its answer is this.
  static constexpr std::string_view kAction = "marble.sockets";
  static constexpr int kHoldsS = 600;  // a ticket
  // With this word a client of a node that has UCX asks for it (`../ucx/link.hpp`).
  static constexpr std::string_view kUcx = "ucx";

  std::string unix_name, port, name, key;
  std::string uid;     // the user that owns the Unix socket
  std::string client;  // the client's end of the connection that it asked on
  bool tls = false;
  std::string why;  // there is none
  std::string ucx;  // "on", "auto": for who has RDMA, too; or empty,
  std::string no_ucx;  // and then perhaps why

  static SocketOffer None(std::string_view why) {
    SocketOffer none;
    none.why = why;
    return none;
  }
  bool empty() const { return name.empty(); }
  std::string Encode() const {
    return Joined({"unix", unix_name, "tcp", port, "name", name, "key", key, "tls", tls ? "1" : "", "why", why, "ucx", ucx, "no_ucx", no_ucx,
                   "uid", uid, "client", client});
  }
  // What it does not know is left out.
  static SocketOffer Decode(std::string_view encoded) {
    SocketOffer offer;
    const Texts texts = Split(encoded);
    for (size_t i = 0; i + 1 < texts.size(); i += 2) {
      if (texts[i] == "unix") offer.unix_name = texts[i + 1];
      if (texts[i] == "tcp") offer.port = texts[i + 1];
      if (texts[i] == "name") offer.name = texts[i + 1];
      if (texts[i] == "key") offer.key = texts[i + 1];
      if (texts[i] == "tls") offer.tls = !texts[i + 1].empty();
      if (texts[i] == "why") offer.why = texts[i + 1];
      if (texts[i] == "ucx") offer.ucx = texts[i + 1];
      if (texts[i] == "no_ucx") offer.no_ucx = texts[i + 1];
      if (texts[i] == "uid") offer.uid = texts[i + 1];
      if (texts[i] == "client") offer.client = texts[i + 1];
    }
    return offer;
  }
};

// A word that nobody guesses. Empty if the system has none.
inline std::string RandomWord() {
  unsigned char bytes[16];
  if (getrandom(bytes, sizeof(bytes), 0) != sizeof(bytes)) return "";
  std::string word;
  for (const unsigned char byte : bytes) {
    word += "0123456789abcdef"[byte >> 4];
    word += "0123456789abcdef"[byte & 15];
  }
  return word;
}

}  // namespace marble
