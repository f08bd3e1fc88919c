// Flight's messages as they travel, which are those of protobuf.
#pragma once

#include <cstdint>
#include <memory>
#include <string_view>
#include <utility>
#include <vector>

#include "arrow/buffer.h"
#include "arrow/flight/transport.h"
#include "arrow/flight/types.h"
#include "net/sockets/send_parts.hpp"

namespace marble {

namespace fl = arrow::flight;

// Reads the fields of a message of protobuf that have a length.
class Fields {
 public:
  explicit Fields(std::shared_ptr<arrow::Buffer> message) : message_(std::move(message)) {}

  // False: there is none, and `sound` tells whether all could be read.
  bool Next(uint64_t* number, std::shared_ptr<arrow::Buffer>* value) {
    uint64_t tag = 0, bytes = 0;
    if (at_ == message_->size()) return false;
    sound_ = TakeVarint(&tag) && (tag & 7) == 2 && TakeVarint(&bytes) && bytes <= static_cast<uint64_t>(message_->size() - at_);
    if (!sound_) return false;
    *number = tag >> 3;
    *value = arrow::SliceBuffer(message_, at_, static_cast<int64_t>(bytes));
    at_ += static_cast<int64_t>(bytes);
    return true;
  }
  bool sound() const { return sound_; }

 private:
  bool TakeVarint(uint64_t* value) {
    for (int shift = 0; shift < 63 && at_ < message_->size(); shift += 7) {
      const uint8_t byte = (*message_)[at_++];
      *value |= static_cast<uint64_t>(byte & 127) << shift;
      if (byte < 128) return true;
    }
    return false;
  }

  const std::shared_ptr<arrow::Buffer> message_;
  int64_t at_ = 0;
  bool sound_ = true;
};

enum class FlightField : uint64_t { kDescriptor = 1, kHeader = 2, kMetadata = 3, kBody = 1000 };

// False: `message` cannot be read.
inline bool ReadFlightData(std::shared_ptr<arrow::Buffer> message, fl::internal::FlightData* data) {
  using enum FlightField;
  Fields fields(std::move(message));
  uint64_t number = 0;
  std::shared_ptr<arrow::Buffer> value;
  // Arrow hands the last one in again. A schema has no body, and is to have one of no bytes.
  data->descriptor = nullptr;
  data->metadata = data->app_metadata = nullptr;
  data->body = std::make_shared<arrow::Buffer>(nullptr, 0);
  while (fields.Next(&number, &value)) {
    const FlightField field{number};
    if (field == kHeader) data->metadata = value;
    if (field == kMetadata) data->app_metadata = value;
    if (field == kBody) data->body = value;
    if (field == kDescriptor) {
      auto descriptor = fl::FlightDescriptor::Deserialize(std::string_view(*value));
      if (!descriptor.ok()) return false;
      data->descriptor = std::make_unique<fl::FlightDescriptor>(std::move(*descriptor));
    }
  }
  return fields.sound();
}

// Hands what stands for `payload` on the wire to `send`, which takes parts and a front as `MessageLink::Send` does.
template <typename Send>
arrow::Result<bool> SendFlightData(const fl::FlightPayload& payload, Send send) {
  ARROW_RETURN_NOT_OK(payload.Validate());
  const auto part = [](const arrow::Buffer& buffer) { return iovec{const_cast<uint8_t*>(buffer.data()), static_cast<size_t>(buffer.size())}; };
  const auto& metadata = payload.app_metadata;
  // Calls and packed entries are metadata alone, which Arrow would copy. They end with their payloads, so the end is to lie aligned.
  if (payload.descriptor == nullptr && payload.ipc_message.type == arrow::ipc::MessageType::NONE && metadata != nullptr && metadata->size() > 0) {
    uint8_t head[11] = {static_cast<uint8_t>(FlightField::kMetadata) << 3 | 2};
    size_t length = 1;
    auto left = static_cast<uint64_t>(metadata->size());
    for (; left >= 128; left >>= 7) head[length++] = static_cast<uint8_t>(left | 128);
    head[length++] = static_cast<uint8_t>(left);
    return send({{head, length}, part(*metadata)}, length + static_cast<size_t>(metadata->size()));
  }
  ARROW_ASSIGN_OR_RAISE(const auto buffers, payload.SerializeToBuffers());
  std::vector<iovec> parts;
  for (const auto& buffer : buffers) parts.push_back(part(*buffer));
  const size_t front = parts.size() > 1 ? parts[0].iov_len : 0;
  return send(std::move(parts), front);
}

}  // namespace marble
