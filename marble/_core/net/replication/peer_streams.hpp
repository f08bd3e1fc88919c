// Streams between this node and its peers, on which its groups replicate without Python.
//
// Each peer has several, its *lanes*: what comes on one is dealt with one after the other, and each group has a lane of its own or shares it.
//
// Ownership: a stream is kept by whoever may write to it; the ends of groups stay until the last stream has ended.
// Thread safety: all of it. Nobody holds a lock of this while a group is asked.
// Invariant: when `ReadAnswers` returns nobody writes to its stream any more, nor will.
#pragma once

#include <algorithm>
#include <atomic>
#include <map>
#include <memory>
#include <mutex>
#include <set>
#include <utility>
#include <vector>

#include "threads/arrivals.hpp"
#include "arrow/flight/client.h"
#include "net/replication/callers_syncs.hpp"
#include "net/flight_objects.hpp"
#include "raft/frame.hpp"
#include "raft/packed_entries.hpp"
#include "net/replication/packet.hpp"
#include "net/replication/packet_bundle.hpp"

namespace marble {

using StreamWriter = arrow::flight::MetadataRecordBatchWriter;
using StreamReader = arrow::flight::MetadataRecordBatchReader;

// A packet, and the entries that it brings, if any.
struct Packet {
  std::shared_ptr<Buffer> metadata;
  EntriesRef rows;
};

// The lane of questions: on the others a follower answers when its disk has done its part.
constexpr uint32_t kQuestionLane = 255;

// The answer to a question about reads.
inline WireMessage WordOn(uint32_t group, uint64_t term, uint64_t question, bool yes, uint64_t read_index = 0) {
  return {group, kConfirmResponse, static_cast<uint8_t>(yes ? 0 : kReject), 0, term, 0, 0, read_index, 0, question};
}

// On which this node sends entries to a peer.
class PeerStream {
 public:
  PeerStream(std::shared_ptr<StreamWriter> writer, std::shared_ptr<StreamReader> reader)
      : writer_(std::move(writer)), reader_(std::move(reader)) {}

  bool broken() const { return broken_; }
  // Waits for others who write, and for the peer to read. False: it is broken.
  bool Write(Packet packet) {
    Pack(&packet);  // Before others are kept waiting.
    const std::lock_guard lock(writing_);
    return WriteLocked(packet);
  }
  // The same of several, in order.
  bool WriteAll(std::vector<Packet> packets) {
    for (Packet& packet : packets) Pack(&packet);
    const std::lock_guard lock(writing_);
    for (size_t next = 0; next < packets.size();) {
      std::vector<std::shared_ptr<Buffer>> small;
      int64_t bytes = 0;
      size_t end = next;
      for (; end < packets.size() && packets[end].rows == nullptr && small.size() < kBundledMax; ++end) {
        bytes += packets[end].metadata->size();
        if (!small.empty() && bytes > kBundledBytesMax) break;
        small.push_back(packets[end].metadata);
      }
      if (small.size() < 2) {
        if (!WriteLocked(packets[next++])) return false;
        continue;
      }
      const auto joined = JoinPackets(small);
      if (!joined.ok()) Break();
      if (!joined.ok() || !WriteLocked({*joined, nullptr})) return false;
      next = end;
    }
    return true;
  }
  // Its reader is to end.
  void Break() {
    broken_ = true;
    static_cast<arrow::flight::FlightStreamReader*>(reader_.get())->Cancel();
  }
  // The same if one write has lasted since this was last called. For one thread.
  void BreakIfStuck() {
    const uint64_t steps = steps_.load(std::memory_order_relaxed);
    if (std::exchange(steps_seen_, steps) == steps && steps % 2 == 1) Break();
  }
  // Returns when nobody writes any more.
  void End() {
    broken_ = true;
    if (!writing_.try_lock()) {
      // Who does may wait for the peer to read.
      Break();
      writing_.lock();
    }
    writing_.unlock();
  }

 private:
  // Copying more than this takes longer than what Flight does with the pieces of a batch.
  static constexpr int64_t kPackedBytesMax = 64 << 10;

  // Packs small entries. What cannot be packed goes as it is.
  void Pack(Packet* packet) const {
    if (packet->rows == nullptr || packet->rows->payload_bytes() > kPackedBytesMax) return;
    auto packed = PackEntries(packet->metadata->data(), packet->metadata->size(), *packet->rows);
    if (packed.ok()) *packet = {std::move(*packed), nullptr};
  }
  bool WriteLocked(const Packet& packet) {
    if (broken_) return false;
    const auto& [metadata, rows] = packet;
    steps_.fetch_add(1, std::memory_order_relaxed);
    const bool written = (rows == nullptr ? writer_->WriteMetadata(metadata) : writer_->WriteWithMetadata(*rows->Batch(), metadata)).ok();
    steps_.fetch_add(1, std::memory_order_relaxed);
    if (!written) Break();
    return written;
  }

  const std::shared_ptr<StreamWriter> writer_;
  const std::shared_ptr<StreamReader> reader_;
  std::mutex writing_;
  std::atomic<bool> broken_ = false;
  std::atomic<uint64_t> steps_ = 0;  // each write's beginning, and its end
  uint64_t steps_seen_ = 0;
};

// Packets of several groups, of which each stream gets its own in one message.
class Outbox {
 public:
  void Add(std::shared_ptr<PeerStream> stream, Packet packet) {
    auto found = std::find_if(streams_.begin(), streams_.end(), [&](const auto& each) { return each.first == stream; });
    if (found == streams_.end()) found = streams_.insert(found, {std::move(stream), {}});
    found->second.push_back(std::move(packet));
  }
  void Send() {
    for (auto& [stream, packets] : std::exchange(streams_, {})) stream->WriteAll(std::move(packets));
  }

 private:
  std::vector<std::pair<std::shared_ptr<PeerStream>, std::vector<Packet>>> streams_;
};

// On which this node answers a peer: the thread that reads it does, and whoever learns later what the peer has asked.
class AnswerStream {
 public:
  explicit AnswerStream(StreamWriter* writer) : writer_(writer) {}

  // False: it has ended.
  bool Write(const std::shared_ptr<Buffer>& metadata) {
    const std::lock_guard lock(writing_);
    return writer_ != nullptr && writer_->WriteMetadata(metadata).ok();
  }
  // Returns when nobody writes any more.
  void End() {
    const std::lock_guard lock(writing_);
    writer_ = nullptr;
  }

 private:
  std::mutex writing_;
  StreamWriter* writer_;
};

// What a group makes of what peers send. False: that is for the engine.
class GroupEnd {
 public:
  // Takes an append in, which is durable when `Finish` has returned true. That needs a `SyncAll`.
  virtual bool Begin(uint64_t sender, const WireMessage& message, const EntriesRef& rows, uint64_t* lend) = 0;
  virtual bool Finish(const WireMessage& message, int64_t rows, uint64_t lend) = 0;
  virtual bool TakeCommit(uint64_t sender, const WireMessage& message) = 0;
  // `GoOn` follows.
  virtual bool TakeAnswer(uint64_t sender, const WireMessage& message) = 0;
  // Whether the leader is to tell this node of what is committed even when it has no entries to send.
  virtual bool Watches() const = 0;
  virtual void Lost(uint64_t node, const PeerStream& stream) = 0;
  // Whether this node follows the leader of `term`, and has voted for nobody since. Waits for nobody.
  virtual bool Follows(uint64_t term) const = 0;
  // `node` asks for its own reads, and is told on `back` how far to read. False: this node does not lead in that term.
  virtual bool TakeQuestion(uint64_t node, const WireMessage& message, const std::shared_ptr<AnswerStream>& back) = 0;
  // What `node` says to a question of this one.
  virtual void TakeWord(uint64_t node, const WireMessage& message) = 0;

 protected:
  ~GroupEnd() = default;
};

// These groups have heard answers: sends what may go now. It stands in group_turns.hpp.
void GoOn(const std::vector<GroupEnd*>& groups);

// What Python is asked for; each takes Python's lock. `self` is whoever answers.
struct StreamCallbacks {
  void* self;
  void (*changed)(void* self);  // a stream has begun, or ended
  // A packet that is not for here; returns when the engine has dealt with it. False: the stream is to end.
  bool (*receive)(void* self, uint32_t sender, const std::shared_ptr<Buffer>* metadata, const std::shared_ptr<RecordBatch>* rows);
};

class PeerStreams {
 public:
  PeerStreams(uint32_t node, uint64_t cluster, int64_t entry_bytes_max, StreamCallbacks callbacks)
      : node_(node), cluster_(cluster), entry_bytes_max_(entry_bytes_max), callbacks_(callbacks) {}

  CallersSyncs syncs;

  uint64_t cluster() const { return cluster_; }
  void Add(uint32_t group, GroupEnd* end) {
    const std::lock_guard lock(mutex_);
    ends_[group] = end;
  }
  // Whether any stream is open, to a peer or from one.
  bool Reaches() const { return open_ > 0; }
  // The stream to `node` on `lane`; null if there is none.
  std::shared_ptr<PeerStream> To(uint64_t node, uint32_t lane) {
    const std::lock_guard lock(mutex_);
    const auto found = streams_.find({node, lane});
    return found == streams_.end() || found->second->broken() ? nullptr : found->second;
  }

  // See `PeerStream::BreakIfStuck`.
  void BreakStuck() {
    const std::lock_guard lock(mutex_);
    for (const auto& [place, stream] : streams_) stream->BreakIfStuck();
  }

  // The stream to `node` on `lane`, on which it gives its answers; returns when that has ended.
  void ReadAnswers(uint64_t node, uint32_t lane, std::shared_ptr<StreamWriter> writer, std::shared_ptr<StreamReader> reader) {
    const auto stream = std::make_shared<PeerStream>(std::move(writer), reader);
    {
      const std::lock_guard lock(mutex_);
      streams_[{node, lane}] = stream;
    }
    ++open_;
    callbacks_.changed(callbacks_.self);
    while (true) {
      auto chunk = reader->Next();
      if (!chunk.ok() || chunk->app_metadata == nullptr || !TakeAnswers(static_cast<uint32_t>(node), Unbundled(std::move(*chunk)))) break;
    }
    stream->End();
    std::vector<GroupEnd*> ends;
    {
      const std::lock_guard lock(mutex_);
      if (const auto found = streams_.find({node, lane}); found != streams_.end() && found->second == stream) streams_.erase(found);
      for (const auto& [group, end] : ends_) ends.push_back(end);
    }
    --open_;
    for (GroupEnd* end : ends) end->Lost(node, *stream);
    callbacks_.changed(callbacks_.self);
  }

  // What a leader sends on a stream of its own; returns when that has ended.
  void Serve(uint64_t sender, StreamReader* reader, StreamWriter* writer) {
    ++open_;
    const auto back = std::make_shared<AnswerStream>(writer);
    TakeAppends(sender, reader, back);
    back->End();
    --open_;
  }

 private:
  using Chunk = arrow::flight::FlightStreamChunk;

  // The packets in one message.
  static std::vector<Chunk> Unbundled(Chunk message) {
    std::vector<Chunk> packets;
    if (message.data == nullptr) {
      for (auto& packet : SplitPackets(message.app_metadata)) packets.emplace_back().app_metadata = std::move(packet);
    }
    if (packets.empty()) packets.push_back(std::move(message));
    return packets;
  }

  // False: the stream is to end.
  bool TakeAnswers(uint32_t node, std::vector<Chunk> packets) {
    const Route route{cluster_, node, node_};
    std::vector<GroupEnd*> answered;
    std::vector<Chunk*> others;
    for (Chunk& chunk : packets) {
      OnePacket packet;
      if (ReadPacket(*chunk.app_metadata, route, kConfirmResponse, &packet)) {
        if (!IsSound(packet, nullptr)) return false;
        if (GroupEnd* end = Find(packet.message.group)) end->TakeWord(node, packet.message);
        continue;
      }
      const bool sound = ReadPacket(*chunk.app_metadata, route, kAppendEntriesResponse, &packet) && IsSound(packet, nullptr);
      GroupEnd* end = sound && packet.message.flags == 0 ? Find(packet.message.group) : nullptr;
      if (end != nullptr && end->TakeAnswer(node, packet.message)) {
        answered.push_back(end);
      } else {
        others.push_back(&chunk);
      }
    }
    if (!answered.empty()) GoOn(answered);
    return ForEngine(node, others);
  }

  void TakeAppends(uint64_t sender, StreamReader* reader, const std::shared_ptr<AnswerStream>& writer) {
    for (bool open = true; open;) {
      std::vector<Chunk> messages, packets;
      open = ReadArrived(reader, &messages);
      for (Chunk& message : messages) {
        for (Chunk& packet : Unbundled(std::move(message))) packets.push_back(std::move(packet));
      }
      if (!TakeAppend(static_cast<uint32_t>(sender), std::move(packets), writer)) return;
    }
  }

  // What has come together. False: the stream is to end.
  bool TakeAppend(uint32_t sender, std::vector<Chunk> packets, const std::shared_ptr<AnswerStream>& writer) {
    const Route route{cluster_, sender, node_}, back{cluster_, node_, sender};
    struct Begun {
      GroupEnd* end;
      Chunk* chunk;
      WireMessage message;
      EntriesRef rows;
      uint64_t lend;
    };
    std::vector<Begun> begun;
    std::vector<Chunk*> others;
    std::vector<std::shared_ptr<Buffer>> answers;
    std::set<uint32_t> passed;  // groups of which something is for the engine: what follows does not overtake it, nor wait for it
    for (Chunk& chunk : packets) {
      OnePacket packet;
      if (ReadPacket(*chunk.app_metadata, route, kConfirm, &packet)) {
        if (!IsSound(packet, nullptr)) return false;
        const WireMessage& question = packet.message;
        GroupEnd* end = Find(question.group);
        const bool follows = end != nullptr && end->Follows(question.term);
        if (end != nullptr && !follows && end->TakeQuestion(sender, question, writer)) continue;
        const auto word = EncodePacket(back, WordOn(question.group, question.term, question.context, follows), nullptr);
        if (!word.ok()) return false;
        answers.push_back(*word);
        continue;
      }
      const bool append = ReadPacket(*chunk.app_metadata, route, kAppendEntries, &packet, /*packed=*/chunk.data == nullptr);
      const WireMessage& message = packet.message;
      GroupEnd* end = append && !passed.contains(message.group) ? Find(message.group) : nullptr;
      EntriesRef rows;
      if (append && chunk.data == nullptr && chunk.app_metadata->size() == sizeof(packet)) {
        if (end != nullptr && IsSound(packet, nullptr) && message.flags == 0 && end->TakeCommit(sender, message)) continue;
      } else if (append) {
        rows = RowsOf(packet, chunk);
        uint64_t lend = 0;
        if (end != nullptr && rows != nullptr && IsSound(packet, rows.get()) && IsPlain(message, *rows) && end->Begin(sender, message, rows, &lend)) {
          begun.push_back({end, &chunk, message, std::move(rows), lend});
          continue;
        }
      }
      if (append) passed.insert(message.group);
      others.push_back(Unpacked(&chunk, rows));
    }
    if (!begun.empty()) {
      std::vector<GroupEnd*> ends;
      for (const Begun& each : begun) ends.push_back(each.end);
      SyncAll(ends);
    }
    for (const auto& [end, chunk, message, rows, lend] : begun) {
      if (!end->Finish(message, rows->rows, lend)) {
        others.push_back(Unpacked(chunk, rows));
        continue;
      }
      const WireMessage answer{message.group, kAppendEntriesResponse, 0, 0, message.term, message.log_index + static_cast<uint64_t>(rows->rows),
                               0, 0, 0, end->Watches()};
      const auto metadata = EncodePacket(back, answer, nullptr);
      if (!metadata.ok()) return false;
      answers.push_back(*metadata);
    }
    if (!answers.empty()) {
      // Who sends several packets in a message takes them so, too.
      const auto answer = answers.size() == 1 ? Result<std::shared_ptr<Buffer>>(answers.front()) : JoinPackets(answers);
      if (!answer.ok() || !writer->Write(*answer)) return false;
    }
    return ForEngine(sender, others);
  }

  // Whether the engine took them all.
  bool ForEngine(uint32_t sender, const std::vector<Chunk*>& chunks) {
    const auto takes = [&](const Chunk* chunk) { return callbacks_.receive(callbacks_.self, sender, &chunk->app_metadata, &chunk->data); };
    return std::all_of(chunks.begin(), chunks.end(), takes);
  }

  // The entries that `packet` brings, if they are sound; else null.
  EntriesRef RowsOf(const OnePacket& packet, const Chunk& chunk) const {
    if (chunk.data != nullptr) {
      auto batch = Admit(*chunk.data, EntrySchema(), entry_bytes_max_, /*snapshot=*/false);
      return batch.ok() ? std::make_shared<OwnedEntries>(*std::move(batch)) : nullptr;
    }
    return UnpackEntries(arrow::SliceBuffer(chunk.app_metadata, kPacketBytes), packet.header.rows, entry_bytes_max_).ValueOr(nullptr);
  }
  // `chunk` as the codec knows it: with its `rows` apart, if they were packed.
  static Chunk* Unpacked(Chunk* chunk, const EntriesRef& rows) {
    if (rows == nullptr || chunk->data != nullptr) return chunk;
    chunk->data = rows->Batch();
    chunk->app_metadata = arrow::SliceBuffer(chunk->app_metadata, 0, kPacketBytes);
    return chunk;
  }

  // Whether these entries change positions only.
  static bool IsPlain(const WireMessage& message, const Entries& entries) {
    if (entries.group[0] != message.group || entries.index[0] != message.log_index + 1) return false;
    for (int64_t row = 0; row < entries.rows; ++row) {
      if (entries.kind[row] == kMembership || entries.term[row] != message.term) return false;
    }
    return true;
  }

  GroupEnd* Find(uint32_t group) {
    const std::lock_guard lock(mutex_);
    const auto found = ends_.find(group);
    return found == ends_.end() ? nullptr : found->second;
  }

  const uint32_t node_;
  const uint64_t cluster_;
  const int64_t entry_bytes_max_;
  const StreamCallbacks callbacks_;
  std::mutex mutex_;
  std::map<std::pair<uint64_t, uint32_t>, std::shared_ptr<PeerStream>> streams_;  // by node and lane
  std::map<uint32_t, GroupEnd*> ends_;
  std::atomic<int> open_ = 0;
};

}  // namespace marble
