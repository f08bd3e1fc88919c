// One batch as an encapsulated IPC message, padded with zeros: the payload of a log entry.
//
// Ownership: what is returned owns its memory, or shares that of the payload. Thread safety: pure. No Python object is touched, so the caller may drop
// the GIL.
// Invariants: heads of entry_batch.hpp and direct_messages.hpp.
#pragma once

#include <cstdint>
#include <cstring>
#include <memory>
#include <utility>

#include "arrow/api.h"
#include "arrow/io/memory.h"
#include "arrow/ipc/api.h"
#include "arrow/util/bit_util.h"
#include "rows/direct_messages.hpp"
#include "rows/empty_columns.hpp"

namespace marble {

using arrow::Buffer;
using arrow::RecordBatch;
using arrow::Result;
using arrow::Schema;
using arrow::Status;

// Of payloads, in bytes, and of the buffers in them.
constexpr int64_t kPayloadAlignment = 64;

// Where a flatbuffer table keeps the field of `slot` (0, 1, ...), or 0 when absent. The buffer has passed Arrow's verifier.
inline int64_t FlatbufferField(const uint8_t* base, int64_t table, int slot) {
  int32_t back;
  uint16_t vtable_bytes;
  uint16_t field;
  std::memcpy(&back, base + table, 4);
  const int64_t vtable = table - back;
  std::memcpy(&vtable_bytes, base + vtable, 2);
  if (vtable_bytes < 4 + 2 * slot + 2) return 0;
  std::memcpy(&field, base + vtable + 4 + 2 * slot, 2);
  return field == 0 ? 0 : table + field;
}

inline uint32_t LoadU32(const uint8_t* base, int64_t at) {
  uint32_t value;
  std::memcpy(&value, base + at, 4);
  return value;
}

inline int64_t CountNodes(const arrow::DataType& type) {
  int64_t nodes = 1;
  for (const auto& field : type.fields()) nodes += CountNodes(*field->type());
  return nodes;
}

// Refuses what Arrow's reader would take: compressed bodies (a few KB may unpack to GBs) and surplus columns.
// Message: version 0, header type 1, header 2, body length 3. RecordBatch: length 0, nodes 1, buffers 2, compression 3.
inline Status CheckPayloadHeader(const Buffer& metadata, const Schema& schema) {
  const uint8_t* base = metadata.data();
  const int64_t message = LoadU32(base, 0);
  const int64_t header_at = FlatbufferField(base, message, 2);
  if (header_at == 0) return Status::Invalid("a message without header");
  const int64_t header = header_at + LoadU32(base, header_at);
  if (FlatbufferField(base, header, 3) != 0) return Status::Invalid("a payload with compressed buffers");
  const int64_t nodes_at = FlatbufferField(base, header, 1);
  const int64_t nodes = nodes_at == 0 ? 0 : LoadU32(base, nodes_at + LoadU32(base, nodes_at));
  int64_t expected = 0;
  for (const auto& field : schema.fields()) expected += CountNodes(*field->type());
  if (nodes != expected) {
    return Status::Invalid("a payload of ", nodes, " columns (nested ones counted) where the schema has ", expected);
  }
  return Status::OK();
}

// The batch in the payload that `EncodePayload` makes. Zero-copy where `buffer` starts 8-byte aligned, else over one aligned copy of it.
inline Result<std::shared_ptr<RecordBatch>> DecodePayload(std::shared_ptr<Buffer> buffer,
                                                          const std::shared_ptr<Schema>& schema) {
  if (buffer->size() < 8 || buffer->size() % kPayloadAlignment != 0) {
    return Status::Invalid("a payload of ", buffer->size(), " bytes");
  }
  if (buffer->address() % 8 != 0) {
    ARROW_ASSIGN_OR_RAISE(std::shared_ptr<Buffer> copy, arrow::AllocateBuffer(buffer->size()));
    std::memcpy(copy->mutable_data(), buffer->data(), static_cast<size_t>(buffer->size()));
    buffer = std::move(copy);
  }
  if (auto usual = DirectReader(buffer).Read(schema)) return MendEmptyColumns(std::move(usual));
  const int64_t metadata_length = LoadU32(buffer->data(), 4);
  if (LoadU32(buffer->data(), 0) != 0xFFFFFFFFu || metadata_length < 8 || metadata_length > buffer->size() - 8) {
    return Status::Invalid("a payload that is not an encapsulated IPC message");
  }
  auto metadata = arrow::SliceBuffer(buffer, 8, metadata_length);
  auto body = arrow::SliceBuffer(buffer, 8 + metadata_length);
  ARROW_ASSIGN_OR_RAISE(auto message, arrow::ipc::Message::Open(metadata, body));
  if (message->type() != arrow::ipc::MessageType::RECORD_BATCH) return Status::Invalid("a payload without record batch");
  if (message->metadata_version() != arrow::ipc::MetadataVersion::V5) return Status::Invalid("a payload not of IPC V5");
  const int64_t body_length = message->body_length();
  if (body_length < 0 || body_length > body->size() || body->size() - body_length >= kPayloadAlignment) {
    return Status::Invalid("a payload whose body should have ", body_length, " bytes and has ", body->size());
  }
  if (!IsZero(*body, body_length)) return Status::Invalid("a payload with bytes after its end");
  ARROW_RETURN_NOT_OK(CheckPayloadHeader(*metadata, *schema));
  arrow::ipc::DictionaryMemo memo;
  ARROW_ASSIGN_OR_RAISE(auto batch, arrow::ipc::ReadRecordBatch(*message, schema, &memo,
                                                                arrow::ipc::IpcReadOptions::Defaults()));
  ARROW_RETURN_NOT_OK(batch->Validate());
  return MendEmptyColumns(std::move(batch));
}

// The encapsulated IPC message of `batch`, its end filled with zeros to a whole number of 64 bytes.
inline Result<std::shared_ptr<Buffer>> EncodePayload(const RecordBatch& batch, arrow::MemoryPool* pool = arrow::default_memory_pool()) {
  const auto& columns = batch.column_data();
  DirectWriter usual(columns.size());
  if (!columns.empty() && std::ranges::all_of(columns, [&](const auto& column) { return usual.Add(*column); })) return usual.Finish(pool);
  auto options = arrow::ipc::IpcWriteOptions::Defaults();
  options.alignment = kPayloadAlignment;
  arrow::ipc::IpcPayload payload;
  ARROW_RETURN_NOT_OK(arrow::ipc::GetRecordBatchPayload(batch, options, &payload));
  const int64_t size = arrow::ipc::GetPayloadSize(payload, options);
  const int64_t padded = arrow::bit_util::RoundUpToMultipleOf64(size);
  ARROW_ASSIGN_OR_RAISE(std::shared_ptr<Buffer> buffer, arrow::AllocateBuffer(padded, pool));
  std::memset(buffer->mutable_data() + size, 0, static_cast<size_t>(padded - size));
  arrow::io::FixedSizeBufferWriter stream(buffer);
  int32_t metadata_length = 0;
  ARROW_RETURN_NOT_OK(arrow::ipc::WriteIpcPayload(payload, options, &stream, &metadata_length));
  ARROW_ASSIGN_OR_RAISE(const int64_t written, stream.Tell());
  if (written != size) return Status::UnknownError("wrote ", written, " bytes where ", size, " were announced");
  return buffer;
}

}  // namespace marble
