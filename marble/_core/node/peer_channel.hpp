// A replication stream to a peer, with its queue. It has no thread: the threads that enqueue also write.
//
// Groups enqueue under their own locks, which fixes the order, and flush afterwards. One thread at a time writes, so a peer
// that does not read blocks one thread. Messages that have queued up meanwhile share a packet.
// Thread safety: all of it.
#pragma once

#include <algorithm>
#include <atomic>
#include <iterator>
#include <memory>
#include <mutex>
#include <utility>
#include <vector>

#include "arrow/flight/client.h"
#include "net/flight_objects.hpp"
#include "node/peer_queue.hpp"
#include "threads/arrivals.hpp"

namespace marble {

using StreamWriter = arrow::flight::MetadataRecordBatchWriter;
using StreamReader = arrow::flight::MetadataRecordBatchReader;

inline std::shared_ptr<StreamWriter> MetadataWriterOf(const std::shared_ptr<arrow::ipc::RecordBatchWriter>& writer) {
  return std::static_pointer_cast<StreamWriter>(writer);
}

class PeerChannel {
 public:
  virtual ~PeerChannel() = default;

  // What was queued or sent on a broken channel may be lost.
  bool broken() const { return broken_; }
  virtual void Break() { broken_ = true; }

  void Enqueue(const PeerMessage& message) { queue_.Put({&message, 1}, /*now=*/0); }
  // Writes the queue, unless another thread is doing so. That thread then looks at the queue again.
  void Flush() {
    if (flushes_++ > 0) return;
    for (uint64_t served = 1; served > 0; served = flushes_ -= served) {
      while (queue_.Take()) {
        ++steps_;
        if (!broken_ && !Write(queue_)) Break();
        ++steps_;
        queue_.Written(/*now=*/0);
      }
    }
  }
  // Breaks the channel if one write has lasted since the previous call. Called by one thread.
  void BreakIfStuck() {
    const uint64_t steps = steps_;
    if (std::exchange(steps_seen_, steps) == steps && steps % 2 == 1) Break();
  }

 protected:
  // Writes what was taken of `queue`.
  virtual bool Write(const PeerQueue& queue) = 0;

 private:
  PeerQueue queue_;  // Without limits: each group has at most two appends in flight, whose rows it shares with the log buffer.
  std::atomic<uint64_t> flushes_ = 0;  // Calls of `Flush` that the writing thread has yet to serve.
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
  // Below this size, copying entries into the packet is faster than Flight's handling of a batch's twenty buffers.
  static constexpr int64_t kBatchBytesMin = 64 << 10;

  bool Write(const PeerQueue& queue) override {
    const std::lock_guard lock(writing_);
    return writer_ != nullptr && WritePackets(queue).ok();
  }
  Status WritePackets(const PeerQueue& queue) {
    ARROW_ASSIGN_OR_RAISE(const auto packets, queue.Packets(route_, kBatchBytesMin));
    for (const auto& [metadata, batch] : packets) {
      ARROW_RETURN_NOT_OK(batch == nullptr ? writer_->WriteMetadata(metadata) : writer_->WriteWithMetadata(*batch, metadata));
    }
    return Status::OK();
  }

  const Route route_;
  std::mutex writing_, cancelling_;
  std::shared_ptr<StreamWriter> writer_;
  std::shared_ptr<StreamReader> cancellable_;
};

// Waits for the next messages of a stream. `open` becomes false when it has ended after them.
inline Status ReadPeerMessages(StreamReader* reader, const Route& route, int64_t entry_bytes_max, std::vector<PeerMessage>* messages,
                               bool* open) {
  std::vector<arrow::flight::FlightStreamChunk> chunks;
  *open = ReadArrived(reader, &chunks);
  for (const auto& [batch, metadata] : chunks) {
    ARROW_ASSIGN_OR_RAISE(auto decoded, DecodePacket(route, metadata, batch.get(), entry_bytes_max));
    std::ranges::move(decoded, std::back_inserter(*messages));
  }
  return Status::OK();
}

}  // namespace marble
