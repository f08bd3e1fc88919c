// Encodes and decodes the packets that carry Raft messages between nodes (docs/reference/peer-protocol.md).
//
// A packet is one Flight message. Its metadata has a header, a slot for each message, and the packed entries of small appends.
// A message with other rows has a packet of its own, whose record batch they are.
// Thread safety: pure functions.
// Invariants:
//  1. Messages keep their order, within a packet and from packet to packet.
//  2. The header's checksum covers header, slots, and the index, term, time and checksum of each row. A row's checksum covers the rest.
//  3. Decoding gives all messages of a packet, or an error and none.
#pragma once

#include <cstdint>
#include <cstring>
#include <memory>
#include <span>
#include <utility>
#include <vector>

#include "raft/entry_batch.hpp"
#include "raft/packed_entries.hpp"

namespace marble {

#pragma pack(push, 1)
struct PacketHeader {
  char magic[4];
  uint16_t version, zero;
  uint64_t checksum;
  uint64_t cluster;
  uint32_t sender, to, messages, reserved;
};
struct WireMessage {
  uint32_t group;
  uint8_t kind, flags;
  uint16_t priority;
  uint64_t term, log_index, log_term, commit, reject_hint, context;
};
struct MessageSlot {
  WireMessage head;
  uint32_t rows;
  uint32_t packed_bytes;  // 0: its rows, if it has any, are the record batch.
};
#pragma pack(pop)
static_assert(sizeof(PacketHeader) == 40 && sizeof(MessageSlot) == 64);

constexpr int64_t kPacketHeaderBytes = sizeof(PacketHeader), kSlotBytes = sizeof(MessageSlot);
constexpr size_t kPacketMessagesMax = 4096;
// Decoded entries may share the packet's memory, and so keep all of it alive.
constexpr int64_t kPacketBytesMax = 1 << 20;

constexpr uint8_t kReject = 1;  // A flag.
// As in marble.raft.messages.MessageKind.
constexpr uint8_t kAppendEntries = 5, kInstallSnapshot = 11, kSnapshotPiece = 16;

struct Route {
  uint64_t cluster;
  uint32_t from, to;
};

struct PeerMessage {
  WireMessage head;
  EntriesRef rows;  // Null if it has none.

  bool is_append() const { return head.kind == kAppendEntries; }
  uint64_t row_count() const { return rows == nullptr ? 0 : static_cast<uint64_t>(rows->rows); }
  int64_t payload_bytes() const { return rows == nullptr ? 0 : rows->payload_bytes(); }
  // What counts against the limit of a queue.
  int64_t bytes() const { return kSlotBytes + payload_bytes(); }
};

struct PeerPacket {
  std::shared_ptr<Buffer> metadata;
  std::shared_ptr<RecordBatch> batch;  // May be null.
};

inline int64_t SlotsEnd(size_t messages) { return kPacketHeaderBytes + static_cast<int64_t>(messages) * kSlotBytes; }

inline uint64_t PacketChecksum(const uint8_t* metadata, std::span<const PeerMessage> messages) {
  constexpr int64_t kCoveredFrom = 16;
  uint64_t seed = 0;
  for (const auto& message : messages) {
    if (message.rows != nullptr) seed = PlacesChecksum(*message.rows, seed);
  }
  return XXH3_64bits_withSeed(metadata + kCoveredFrom, static_cast<size_t>(SlotsEnd(messages.size()) - kCoveredFrom), seed);
}

inline int64_t PackedBytes(const PeerMessage& message) { return message.rows == nullptr ? 0 : PackedSize(*message.rows); }

// Unless the rows are `packed`, there is one message, and they become the record batch.
inline Result<PeerPacket> EncodePacket(const Route& route, std::span<const PeerMessage> messages, bool packed) {
  int64_t size = SlotsEnd(messages.size());
  for (const auto& message : messages) size += packed ? PackedBytes(message) : 0;
  ARROW_ASSIGN_OR_RAISE(std::shared_ptr<Buffer> metadata, arrow::AllocateBuffer(size));
  uint8_t* const start = metadata->mutable_data();
  uint8_t* space = start + SlotsEnd(messages.size());
  for (size_t i = 0; i < messages.size(); ++i) {
    const PeerMessage& message = messages[i];
    const MessageSlot slot{message.head, static_cast<uint32_t>(message.row_count()), static_cast<uint32_t>(packed ? PackedBytes(message) : 0)};
    std::memcpy(start + SlotsEnd(i), &slot, sizeof(slot));
    if (slot.packed_bytes > 0) PackEntriesAt(*message.rows, space);
    space += slot.packed_bytes;
  }
  PacketHeader header{{'M', 'B', 'L', 'P'}, 1, 0, 0, route.cluster, route.from, route.to, static_cast<uint32_t>(messages.size()), 0};
  std::memcpy(start, &header, sizeof(header));
  header.checksum = PacketChecksum(start, messages);
  std::memcpy(start, &header, sizeof(header));
  return PeerPacket{std::move(metadata), packed ? nullptr : messages[0].rows->Batch()};
}

// Appends with payloads below `batch_bytes_min` are packed. No messages give one empty packet.
inline Result<std::vector<PeerPacket>> EncodePackets(const Route& route, std::span<const PeerMessage> messages, int64_t batch_bytes_min) {
  const auto is_packed = [&](const PeerMessage& message) {
    return message.rows == nullptr || (message.is_append() && message.payload_bytes() < batch_bytes_min);
  };
  std::vector<PeerPacket> packets;
  do {
    size_t count = 0;
    int64_t bytes = kPacketHeaderBytes;
    while (count < messages.size() && count < kPacketMessagesMax && is_packed(messages[count])) {
      bytes += kSlotBytes + PackedBytes(messages[count]);
      if (count > 0 && bytes > kPacketBytesMax) break;
      ++count;
    }
    const bool packed = count > 0 || messages.empty();
    if (!packed) count = 1;
    ARROW_ASSIGN_OR_RAISE(auto packet, EncodePacket(route, messages.first(count), packed));
    packets.push_back(std::move(packet));
    messages = messages.subspan(count);
  } while (!messages.empty());
  return packets;
}

inline Status ReadPacketHeader(const Route& route, const Buffer& metadata, PacketHeader* header) {
  if (metadata.size() < kPacketHeaderBytes) return Status::Invalid("a packet with ", metadata.size(), " bytes of metadata");
  std::memcpy(header, metadata.data(), sizeof(*header));
  if (std::memcmp(header->magic, "MBLP", 4) != 0 || header->version != 1 || header->zero != 0 || header->reserved != 0) {
    return Status::Invalid("not a packet of this protocol");
  }
  const uint32_t sender = header->sender, to = header->to, count = header->messages;
  if (header->cluster != route.cluster || sender != route.from || to != route.to) {
    return Status::Invalid("a packet from ", sender, " to ", to, " on the stream from ", route.from, " to ", route.to);
  }
  if (count > kPacketMessagesMax || metadata.size() < SlotsEnd(count)) {
    return Status::Invalid("a packet with ", count, " messages in ", metadata.size(), " bytes");
  }
  return Status::OK();
}

// The validated rows of `slot`. Packed ones begin at `offset` of `metadata`.
inline Result<EntriesRef> ReadSlotRows(const MessageSlot& slot, const std::shared_ptr<Buffer>& metadata, int64_t offset,
                                       const RecordBatch* batch, int64_t bytes_max) {
  const int64_t rows = slot.rows, packed_bytes = slot.packed_bytes;
  if (packed_bytes > 0) {
    if (batch != nullptr || slot.head.kind != kAppendEntries || packed_bytes > metadata->size() - offset) {
      return Status::Invalid("a packet announces ", packed_bytes, " bytes of packed entries that it cannot have");
    }
    return UnpackEntries(arrow::SliceBuffer(metadata, offset, packed_bytes), rows, bytes_max);
  }
  if (rows != (batch == nullptr ? 0 : batch->num_rows())) return Status::Invalid("a packet announces ", rows, " rows and brings others");
  if (batch == nullptr) return EntriesRef();
  const bool snapshot = slot.head.kind == kInstallSnapshot || slot.head.kind == kSnapshotPiece;
  ARROW_ASSIGN_OR_RAISE(auto admitted, Admit(*batch, EntrySchema(), bytes_max, snapshot));
  return std::make_shared<OwnedEntries>(std::move(admitted));
}

// Checks framing, rows and checksums; not whether a message's fields make sense. `batch` may be null.
inline Result<std::vector<PeerMessage>> DecodePacket(const Route& route, const std::shared_ptr<Buffer>& metadata, const RecordBatch* batch,
                                                     int64_t entry_bytes_max) {
  PacketHeader header;
  ARROW_RETURN_NOT_OK(ReadPacketHeader(route, *metadata, &header));
  std::vector<PeerMessage> messages(header.messages);
  if (batch != nullptr && messages.size() != 1) return Status::Invalid("a packet with a record batch and ", messages.size(), " messages");
  int64_t offset = SlotsEnd(messages.size());
  for (size_t i = 0; i < messages.size(); ++i) {
    MessageSlot slot;
    std::memcpy(&slot, metadata->data() + SlotsEnd(i), sizeof(slot));
    messages[i].head = slot.head;
    ARROW_ASSIGN_OR_RAISE(messages[i].rows, ReadSlotRows(slot, metadata, offset, batch, entry_bytes_max));
    offset += slot.packed_bytes;
  }
  if (offset != metadata->size()) return Status::Invalid("a packet of ", offset, " bytes in ", metadata->size(), " bytes of metadata");
  if (PacketChecksum(metadata->data(), messages) != header.checksum) {
    return Status::Invalid("a packet from node ", route.from, " does not match its checksum");
  }
  return messages;
}

}  // namespace marble
