// Messages of a stream that have come while its reader was busy. Taken together they share a sync, and a message to each peer.
//
// Arrow's readers cannot be asked what waits. So a link that knows says it with the message before, whose metadata it marks.
// Thread safety: pure, or that of the reader.
#pragma once

#include <memory>
#include <utility>
#include <vector>

#include "arrow/buffer.h"
#include "arrow/flight/types.h"

namespace marble {

// Metadata of a message behind which the next one has come whole.
class MetadataWithNext final : public arrow::Buffer {
 public:
  explicit MetadataWithNext(const std::shared_ptr<arrow::Buffer>& metadata) : Buffer(metadata, 0, metadata->size()) {}
};

// Waits for a message, and gives it with those that have come behind it. False: the stream has ended after these, if there are any.
inline bool ReadArrived(arrow::flight::MetadataRecordBatchReader* reader, std::vector<arrow::flight::FlightStreamChunk>* messages) {
  // Beyond these the first would wait longer than the last gain.
  constexpr size_t kMessagesMax = 256;
  constexpr int64_t kBytesMax = 256 << 10;
  int64_t bytes = 0;
  for (bool more = true; more;) {
    auto message = reader->Next();
    if (!message.ok() || message->app_metadata == nullptr) return false;
    bytes += message->app_metadata->size();
    const bool small = message->data == nullptr && bytes < kBytesMax && messages->size() + 1 < kMessagesMax;
    more = small && dynamic_cast<const MetadataWithNext*>(message->app_metadata.get()) != nullptr;
    messages->push_back(*std::move(message));
  }
  return true;
}

}  // namespace marble
