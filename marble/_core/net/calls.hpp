// Small calls of a client to a node, and their answers, as one stream brings them. docs/reference/flight.md says what they mean.
//
// Layout: a message has any number of heads in its `app_metadata`, each with its payload behind it. That of the last one may stand apart, as the
// rows of a batch of bytes, where nobody copies it: large ones do.
// Ownership: what is read refers to the message. Thread safety: pure.
#pragma once

#include <cstdint>
#include <cstring>
#include <memory>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "arrow/buffer.h"
#include "arrow/status.h"
#include "net/packing.hpp"

namespace marble {

#pragma pack(push, 1)
struct Call {
  uint64_t number;             // of this call in its stream, from 1; of a plain write that of its line (part_writes.hpp)
  uint64_t session, sequence;  // the stamp of what changes something
  uint32_t group, table;
  uint32_t kind;
  uint32_t bytes;     // of the payload, a whole number of 8
  uint64_t begins;    // 1: the first write of its line, or the first change of its queue
  uint64_t local;     // 1: a read of what the replica has, whoever leads
  uint64_t queue;     // Changes of one group with the same id here take effect in order. 0: none.
};
struct CallAnswer {
  uint64_t number = 0;
  uint64_t index = 0;  // of the state that was read, or of the entry
  uint32_t outcome = 0;
  uint32_t bytes = 0;
  int64_t value = 0;  // what an entry gave
};
#pragma pack(pop)
static_assert(sizeof(Call) == 64 && sizeof(CallAnswer) == 32);

constexpr uint32_t kGet = 128;     // Kinds below are those of entries.
constexpr uint32_t kScan = 130;    // small_scan.hpp
constexpr uint32_t kDefinition = 131;
constexpr uint32_t kIndexScan = 132;  // Its payload is a ticket.
constexpr uint32_t kAwaitLease = 133;
constexpr uint32_t kFetch = 134;  // Fetches one step of a subscription (marble/transport/wire/change_calls.py).

inline bool IsRead(const Call& call) { return call.kind == kGet || call.kind == kScan || call.kind == kDefinition || call.kind == kIndexScan; }

// Set in the numbers of kFetch calls. Alone it is the number of the heartbeat that a node sends while such calls wait.
constexpr uint64_t kFetchBit = uint64_t{1} << 63;

constexpr uint32_t kDone = 0;
constexpr uint32_t kElsewhere = 1;  // Nothing was done: ask in another way, or another node.
constexpr uint32_t kFailed = 2;     // The payload says why, as an ack of a write does (marble/transport/wire/acks.py).
constexpr uint32_t kWritten = 3;    // `number` and `index` are a `PartAnswer`.
constexpr uint32_t kQuiet = 4;      // A subscriber's call stays open: its tables have not changed up to `index`.
constexpr uint32_t kTooMany = 5;    // These rows need a stream of their own, to this node: they are many, or held.
constexpr uint32_t kPart = 6;       // A part of a snapshot. The node keeps the rest until the call is continued or cancelled.
constexpr uint64_t kHello = 0;      // The number of the first answer, which says that calls are taken; `kElsewhere`: no longer.

// `payload` may be a few bytes short of the whole number that it takes.
template <typename Head>
void AppendCall(Head head, std::string_view payload, std::string* message) {
  head.bytes = static_cast<uint32_t>((payload.size() + 7) / 8 * 8);
  message->append(reinterpret_cast<const char*>(&head), sizeof(head)).append(payload);
  message->append(head.bytes - payload.size(), '\0');
}

// Of a message. `data`: a payload that stands apart, or null.
struct CallMessage {
  std::string heads;
  std::shared_ptr<arrow::Buffer> data;

  bool empty() const { return heads.empty(); }
  // Whether another call would have to go into another message.
  bool full() const { return data != nullptr || heads.size() >= kTogetherMax; }
  template <typename Writer>
  arrow::Status Write(Writer* writer) {
    auto metadata = arrow::Buffer::FromString(std::exchange(heads, {}));
    if (data == nullptr) return writer->WriteMetadata(std::move(metadata));
    return writer->WriteWithMetadata(*BatchOfBytes(std::exchange(data, nullptr)), std::move(metadata));
  }

  static constexpr size_t kTogetherMax = 1 << 20;
};

// To copy less takes no longer than what Flight does with a batch.
constexpr int64_t kApartMin = 64 << 10;

// What one message has, each with its payload. An error if that is not what stands there.
template <typename Head>
arrow::Status ReadCalls(const std::shared_ptr<arrow::Buffer>& message, const std::shared_ptr<arrow::RecordBatch>& data,
                        std::vector<std::pair<Head, std::shared_ptr<arrow::Buffer>>>* out) {
  const int64_t size = message == nullptr ? 0 : message->size();
  const auto apart = data == nullptr ? nullptr : BytesOfBatch(*data);
  for (int64_t at = 0; at < size;) {
    Head head;
    if (size - at < static_cast<int64_t>(sizeof(Head))) return arrow::Status::Invalid("a call ends in its head");
    std::memcpy(&head, message->data() + at, sizeof(Head));
    at += sizeof(Head);
    if (at == size && apart != nullptr && head.bytes == apart->size()) {
      out->emplace_back(head, apart);
      break;
    }
    if (head.bytes % 8 != 0 || head.bytes > size - at) return arrow::Status::Invalid("a call announces ", head.bytes, " bytes of ", size - at);
    out->emplace_back(head, arrow::SliceBuffer(message, at, head.bytes));
    at += head.bytes;
  }
  return size > 0 ? arrow::Status::OK() : arrow::Status::Invalid("a message without calls");
}
// The same of a payload that is there, which has a whole number of 8 bytes if it is large.
template <typename Head>
void AppendCall(Head head, std::shared_ptr<arrow::Buffer> payload, CallMessage* message) {
  if (payload->size() < kApartMin) return AppendCall(head, std::string_view(*payload), &message->heads);
  head.bytes = static_cast<uint32_t>(payload->size());
  message->heads.append(reinterpret_cast<const char*>(&head), sizeof(head));
  message->data = std::move(payload);
}
// Encoded keys (key_codec.hpp) as the payload of a look-up: how many there are, then each behind its length.
inline void AppendNumber(uint32_t number, std::string* keys) { keys->append(reinterpret_cast<const char*>(&number), sizeof(number)); }
inline arrow::Status ReadKeys(const arrow::Buffer& payload, std::vector<std::string>* keys) {
  std::string_view left(reinterpret_cast<const char*>(payload.data()), static_cast<size_t>(payload.size()));
  const auto number = [&left](uint32_t* value) {
    if (left.size() < sizeof(*value)) return false;
    std::memcpy(value, left.data(), sizeof(*value));
    left.remove_prefix(sizeof(*value));
    return true;
  };
  uint32_t count = 0;
  bool sound = number(&count) && count > 0 && count <= left.size() / sizeof(uint32_t);
  keys->reserve(sound ? count : 0);
  for (uint32_t i = 0, bytes = 0; sound && i < count; ++i) {
    sound = number(&bytes) && bytes <= left.size();
    if (!sound) break;
    keys->emplace_back(left.substr(0, bytes));
    left.remove_prefix(bytes);
  }
  return sound ? arrow::Status::OK() : arrow::Status::Invalid("a look-up without sound keys");
}

}  // namespace marble
