// All of a message to a socket that blocks.
#pragma once

#include <sys/socket.h>
#include <sys/uio.h>

#include <algorithm>
#include <cerrno>
#include <cstdint>
#include <vector>

namespace marble {

// Sends `parts`, which are used up. False: not all has left.
inline bool SendParts(int socket, std::vector<iovec>* parts) {
  constexpr size_t kPartsMax = 512;  // of one call; the system takes 1,024
  for (size_t next = 0; next < parts->size();) {
    msghdr message{};
    message.msg_iov = parts->data() + next;
    message.msg_iovlen = std::min(parts->size() - next, kPartsMax);
    const ssize_t sent = sendmsg(socket, &message, MSG_NOSIGNAL);
    if (sent < 0 && errno == EINTR) continue;
    if (sent < 0) return false;
    for (auto left = static_cast<size_t>(sent); next < parts->size();) {
      iovec& part = (*parts)[next];
      const size_t taken = std::min(left, part.iov_len);
      part.iov_base = static_cast<uint8_t*>(part.iov_base) + taken;
      part.iov_len -= taken;
      left -= taken;
      if (part.iov_len > 0) break;
      ++next;
    }
  }
  return true;
}

}  // namespace marble
