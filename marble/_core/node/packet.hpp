// A packet with one message between nodes, as marble/transport/wire/codec.py writes and reads it.
#pragma once

#include <cstdint>
#include <cstring>
#include <memory>

#include "raft/entry_batch.hpp"

namespace marble {

#pragma pack(push, 1)
struct PacketHeader {
  char magic[4];
  uint16_t version, zero;
  uint64_t checksum;  // of all that follows; its seed is that of the rows
  uint64_t cluster;
  uint32_t sender, to, messages, rows;
};
struct WireMessage {
  uint32_t group;
  uint8_t kind, flags;
  uint16_t priority;
  uint64_t term, log_index, log_term, commit, reject_hint, context;
};
struct OnePacket {
  PacketHeader header;
  WireMessage message;
};
#pragma pack(pop)
static_assert(sizeof(PacketHeader) == 40 && sizeof(WireMessage) == 56);
constexpr int64_t kPacketBytes = sizeof(OnePacket);

constexpr uint8_t kReject = 1, kHasRows = 2;  // flags

inline uint64_t PacketChecksum(const OnePacket& packet, const Entries* entries) {
  const auto* bytes = reinterpret_cast<const uint8_t*>(&packet);
  return XXH3_64bits_withSeed(bytes + 16, sizeof(packet) - 16, entries == nullptr ? 0 : PlacesChecksum(*entries, 0));
}

// Who talks to whom, in which cluster.
struct Route {
  uint64_t cluster;
  uint32_t from, to;
};

inline Result<std::shared_ptr<Buffer>> EncodePacket(const Route& route, const WireMessage& message, const Entries* entries) {
  OnePacket packet{{{'M', 'B', 'L', 'P'}, 1, 0, 0, route.cluster, route.from, route.to, 1, 0}, message};
  if (entries != nullptr) {
    packet.header.rows = static_cast<uint32_t>(entries->rows);
    packet.message.flags |= kHasRows;
  }
  packet.header.checksum = PacketChecksum(packet, entries);
  ARROW_ASSIGN_OR_RAISE(std::shared_ptr<Buffer> buffer, arrow::AllocateBuffer(sizeof(packet)));
  std::memcpy(buffer->mutable_data(), &packet, sizeof(packet));
  return buffer;
}

// Whether `metadata` begins with a packet of one message on this route. `IsSound` checks its checksum, once the rows are validated.
inline bool ReadPacket(const Buffer& metadata, const Route& route, OnePacket* packet) {
  if (metadata.size() < kPacketBytes) return false;
  std::memcpy(packet, metadata.data(), sizeof(OnePacket));
  const PacketHeader& header = packet->header;
  return std::memcmp(header.magic, "MBLP", 4) == 0 && header.version == 1 && header.zero == 0 && header.messages == 1 &&
         header.cluster == route.cluster && header.sender == route.from && header.to == route.to;
}
inline bool IsSound(const OnePacket& packet, const Entries* entries) { return PacketChecksum(packet, entries) == packet.header.checksum; }

}  // namespace marble
