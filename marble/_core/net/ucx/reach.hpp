// What a process's UCX may use, and so where it listens: unlike a socket it would do that on all interfaces.
#pragma once

#include <filesystem>
#include <string_view>
#include <system_error>

#include "net/sockets/addresses.hpp"

namespace marble {

// kLoopback: shared memory, and TCP within this machine.
enum class UcxReach { kLoopback, kAll, kRdma };

// The value of UCX_TLS. It leaves out `srd` (AWS's EFA), which both "all" and "ib" include: that has no wake-up events, so a thread that
// sleeps on UCX's descriptor would miss its messages.
inline const char* TransportsFor(UcxReach reach) { return reach == UcxReach::kRdma ? "rc,ud,dc" : "^srd"; }

// Whether this machine has a device for RDMA.
inline bool HasRdma() {
  static const bool has = [] {
    std::error_code none;
    return !std::filesystem::is_empty("/sys/class/infiniband", none) && !none;
  }();
  return has;
}

// For a node that listens at `host`.
inline UcxReach ReachAt(std::string_view host) {
  return host == "localhost" || host == "::1" || host == "[::1]" || host.starts_with("127.") ? UcxReach::kLoopback : UcxReach::kAll;
}
// For a client whose socket leads to `peer`, as `NameOf` has it.
inline UcxReach ReachTo(std::string_view peer) {
  return peer == "unix:" || IsLoopback(peer) ? UcxReach::kLoopback : UcxReach::kAll;
}

}  // namespace marble
