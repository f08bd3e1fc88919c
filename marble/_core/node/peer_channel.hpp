// A queue of Raft messages to one peer, and the Flight stream that carries them.
//
// Groups enqueue under their own locks, which fixes the order, and flush afterwards. One thread at a time writes, so a peer
// that does not read blocks one thread. Messages that have queued up meanwhile share a stream message.
// Thread safety: all of it.
#pragma once

#include <atomic>
#include <memory>
#include <mutex>
#include <utility>
#include <vector>

#include "arrow/flight/client.h"
#include "net/flight_objects.hpp"
#include "node/packet.hpp"
#include "node/packet_bundle.hpp"
#include "raft/packed_entries.hpp"
#include "threads/arrivals.hpp"

namespace marble {

using StreamWriter = arrow::flight::MetadataRecordBatchWriter;
using StreamReader = arrow::flight::MetadataRecordBatchReader;

inline std::shared_ptr<StreamWriter> MetadataWriterOf(const std::shared_ptr<arrow::ipc::RecordBatchWriter>& writer) {
  return std::static_pointer_cast<StreamWriter>(writer);
}

struct PeerMessage {
  WireMessage head;
  EntriesRef rows;  // Null if it has no entries.
};

class PeerChannel {
 public:
  virtual ~PeerChannel() = default;

  // What was queued or sent on a broken channel may be lost.
  bool broken() const { return broken_; }
  virtual void Break() { broken_ = true; }

  void Enqueue(PeerMessage message) {
    const std::lock_guard lock(mutex_);
    queue_.push_back(std::move(message));
  }
  // Writes the queue, unless another thread is doing so.
  void Flush() {
    std::unique_lock lock(mutex_);
    if (std::exchange(flushing_, true)) return;
    while (!queue_.empty()) {
      auto messages = std::exchange(queue_, {});
      lock.unlock();
      ++steps_;
      if (!broken_ && !Write(messages)) Break();
      ++steps_;
      messages.clear();
      lock.lock();
    }
    flushing_ = false;
  }
  // Breaks the channel if one write has lasted since the previous call. Called by one thread.
  void BreakIfStuck() {
    const uint64_t steps = steps_;
    if (std::exchange(steps_seen_, steps) == steps && steps % 2 == 1) Break();
  }

 protected:
  virtual bool Write(const std::vector<PeerMessage>& messages) = 0;

 private:
  std::mutex mutex_;
  std::vector<PeerMessage> queue_;
  bool flushing_ = false;
  std::atomic<bool> broken_ = false;
  std::atomic<uint64_t> steps_ = 0;  // Odd during a write.
  uint64_t steps_seen_ = 0;
};

class FlightChannel final : public PeerChannel {
 public:
  // `cancellable`: the reader of a stream that this node has opened; otherwise null.
  FlightChannel(Route route, std::shared_ptr<StreamWriter> writer, std::shared_ptr<StreamReader> cancellable)
      : route_(route), writer_(std::move(writer)), cancellable_(std::move(cancellable)) {}

  void Break() override {
    PeerChannel::Break();
    const std::lock_guard lock(cancelling_);
    if (cancellable_ != nullptr) static_cast<arrow::flight::FlightStreamReader*>(cancellable_.get())->Cancel();
  }
  // The stream has ended. Returns when no thread uses it any more.
  void End() {
    PeerChannel::Break();
    std::unique_lock writing(writing_, std::try_to_lock);
    if (!writing.owns_lock()) {
      Break();  // The writer may be waiting for the peer to read.
      writing.lock();
    }
    const std::lock_guard lock(cancelling_);
    writer_.reset();
    cancellable_.reset();
  }

 private:
  // Up to this size, copying entries into the packet is faster than Flight's handling of a batch's twenty buffers.
  static constexpr int64_t kPackedBytesMax = 64 << 10;

  bool Write(const std::vector<PeerMessage>& messages) override {
    const std::lock_guard lock(writing_);
    return writer_ != nullptr && WriteAll(messages).ok();
  }
  Status WriteAll(const std::vector<PeerMessage>& messages) {
    std::vector<std::shared_ptr<Buffer>> bundle;
    int64_t bytes = 0;
    const auto write_bundle = [&]() -> Status {
      const auto packets = std::exchange(bundle, {});
      bytes = 0;
      if (packets.empty()) return Status::OK();
      if (packets.size() == 1) return writer_->WriteMetadata(packets[0]);
      ARROW_ASSIGN_OR_RAISE(const auto joined, JoinPackets(packets));
      return writer_->WriteMetadata(joined);
    };
    for (const auto& [head, rows] : messages) {
      ARROW_ASSIGN_OR_RAISE(auto packet, EncodePacket(route_, head, rows.get()));
      if (rows != nullptr && rows->payload_bytes() > kPackedBytesMax) {
        ARROW_RETURN_NOT_OK(write_bundle());
        ARROW_RETURN_NOT_OK(writer_->WriteWithMetadata(*rows->Batch(), packet));
        continue;
      }
      if (rows != nullptr) ARROW_RETURN_NOT_OK(PackEntries(packet->data(), packet->size(), *rows).Value(&packet));
      if (bundle.size() == kBundledMax || bytes + packet->size() > kBundledBytesMax) ARROW_RETURN_NOT_OK(write_bundle());
      bytes += packet->size();
      bundle.push_back(std::move(packet));
    }
    return write_bundle();
  }

  const Route route_;
  std::mutex writing_, cancelling_;
  std::shared_ptr<StreamWriter> writer_;
  std::shared_ptr<StreamReader> cancellable_;
};

// `batch`: the packet's entries, unless they are packed behind it in `bytes`.
inline Result<PeerMessage> DecodePeerMessage(const std::shared_ptr<Buffer>& bytes, const RecordBatch* batch, const Route& route,
                                             int64_t entry_bytes_max) {
  OnePacket packet;
  if (!ReadPacket(*bytes, route, &packet)) return Status::Invalid("not a packet of this cluster from node ", route.from, " to ", route.to);
  PeerMessage message{packet.message, nullptr};
  if (batch != nullptr) {
    ARROW_ASSIGN_OR_RAISE(auto admitted, Admit(*batch, EntrySchema(), entry_bytes_max, /*snapshot=*/false));
    message.rows = std::make_shared<OwnedEntries>(std::move(admitted));
  } else if (bytes->size() > kPacketBytes) {
    ARROW_ASSIGN_OR_RAISE(message.rows, UnpackEntries(arrow::SliceBuffer(bytes, kPacketBytes), packet.header.rows, entry_bytes_max));
  }
  if (!IsSound(packet, message.rows.get())) return Status::Invalid("a packet does not match its checksum");
  return message;
}

// Waits for the next messages of a stream. `open` becomes false when it has ended after them.
inline Status ReadPeerMessages(StreamReader* reader, const Route& route, int64_t entry_bytes_max, std::vector<PeerMessage>* messages,
                               bool* open) {
  std::vector<arrow::flight::FlightStreamChunk> chunks;
  *open = ReadArrived(reader, &chunks);
  for (const auto& [batch, metadata] : chunks) {
    auto packets = batch == nullptr ? SplitPackets(metadata) : std::vector<std::shared_ptr<Buffer>>();
    if (packets.empty()) packets.push_back(metadata);
    for (const auto& packet : packets) {
      ARROW_ASSIGN_OR_RAISE(auto message, DecodePeerMessage(packet, batch.get(), route, entry_bytes_max));
      messages->push_back(std::move(message));
    }
  }
  return Status::OK();
}

}  // namespace marble
