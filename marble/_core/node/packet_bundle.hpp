// Several packets as one message of a stream: what gRPC does for each message takes longer than what is in a small one.
//
// "MBLB", how many there are, the bytes of each, and then the packets, which bring their entries packed behind them.
#pragma once

#include <cstdint>
#include <cstring>
#include <memory>
#include <numeric>
#include <vector>

#include "node/packet.hpp"

namespace marble {

constexpr char kBundleMagic[4] = {'M', 'B', 'L', 'B'};
constexpr size_t kBundledMax = 4096;               // packets in one message
constexpr int64_t kBundledBytesMax = 4 << 20;      // the same in bytes, unless one alone has more

inline Result<std::shared_ptr<Buffer>> JoinPackets(const std::vector<std::shared_ptr<Buffer>>& packets) {
  std::vector<uint32_t> head(2 + packets.size());
  std::memcpy(head.data(), kBundleMagic, sizeof(kBundleMagic));
  head[1] = static_cast<uint32_t>(packets.size());
  int64_t bytes = static_cast<int64_t>(head.size() * 4);
  for (size_t i = 0; i < packets.size(); ++i) {
    head[2 + i] = static_cast<uint32_t>(packets[i]->size());
    bytes += packets[i]->size();
  }
  ARROW_ASSIGN_OR_RAISE(std::shared_ptr<Buffer> joined, arrow::AllocateBuffer(bytes));
  uint8_t* at = joined->mutable_data();
  std::memcpy(at, head.data(), head.size() * 4);
  at += head.size() * 4;
  for (const auto& packet : packets) {
    std::memcpy(at, packet->data(), static_cast<size_t>(packet->size()));
    at += packet->size();
  }
  return joined;
}

// The packets of a message that `JoinPackets` made; none if it is no such message.
inline std::vector<std::shared_ptr<Buffer>> SplitPackets(const std::shared_ptr<Buffer>& message) {
  std::vector<std::shared_ptr<Buffer>> packets;
  uint32_t count = 0;
  if (message->size() < 8 || std::memcmp(message->data(), kBundleMagic, sizeof(kBundleMagic)) != 0) return packets;
  std::memcpy(&count, message->data() + 4, 4);
  const int64_t front = 8 + int64_t{count} * 4;
  if (count == 0 || count > kBundledMax || front > message->size()) return packets;
  std::vector<uint32_t> sizes(count);
  std::memcpy(sizes.data(), message->data() + 8, count * sizeof(uint32_t));
  if (std::accumulate(sizes.begin(), sizes.end(), front) != message->size()) return packets;
  int64_t at = front;
  for (const uint32_t size : sizes) {
    packets.push_back(arrow::SliceBuffer(message, at, size));
    at += size;
  }
  return packets;
}

}  // namespace marble
