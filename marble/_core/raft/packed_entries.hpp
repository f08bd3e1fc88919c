// Log entries as one run of bytes: the columns of entry_batch.hpp one after the other, each but the payloads filled up to 64 bytes.
//
// Flight and gRPC handle each buffer of a batch by itself, and a batch of entries has twenty: for a few small ones that takes longer than to
// copy them.
// Ownership and thread safety: as in entry_batch.hpp.
#pragma once

#include <algorithm>
#include <cstring>
#include <memory>

#include "raft/entry_batch.hpp"

namespace marble {

inline int64_t PackedSize(const Entries& entries) { return EntryPlaces(entries.rows).end() + entries.payload_bytes(); }

// `space` has `PackedSize` bytes, at any address.
inline void PackEntriesAt(const Entries& entries, uint8_t* space) {
  const EntryPlaces places(entries.rows);
  std::memset(space, 0, static_cast<size_t>(places.end()));
  CopyEntries(entries, places, space, 0, 0);
}

// `entries` behind the `front_bytes` bytes at `front`.
inline Result<std::shared_ptr<Buffer>> PackEntries(const void* front, int64_t front_bytes, const Entries& entries) {
  ARROW_ASSIGN_OR_RAISE(std::shared_ptr<Buffer> packed, arrow::AllocateBuffer(front_bytes + PackedSize(entries)));
  std::copy_n(static_cast<const uint8_t*>(front), front_bytes, packed->mutable_data());
  PackEntriesAt(entries, packed->mutable_data() + front_bytes);
  return packed;
}

// So many entries, which a peer has packed into `space`, under the conditions of `Admit`. Large ones stay there if it lies aligned.
inline Result<EntriesRef> UnpackEntries(std::shared_ptr<Buffer> space, int64_t rows, int64_t bytes_max) {
  const int64_t bytes = space->size();
  if (bytes > bytes_max) return Status::Invalid("entries of ", bytes, " bytes where ", bytes_max, " are allowed");
  // Each takes more than a byte, so that the places of no more than these are worked out.
  if (rows < 1 || rows > bytes) return Status::Invalid(rows, " entries in ", bytes, " bytes");
  const EntryPlaces places(rows);
  const int64_t payload_bytes = bytes - places.end();
  if (payload_bytes < 0) return Status::Invalid(rows, " entries in ", bytes, " bytes");
  constexpr int64_t kSharedBytesMin = 16 << 10;  // Fewer could keep many times as much of their message alive.
  if (bytes < kSharedBytesMin || space->address() % kPayloadAlignment != 0) {
    ARROW_ASSIGN_OR_RAISE(space, space->CopySlice(0, bytes));
  }
  const auto* offsets = reinterpret_cast<const int32_t*>(space->data() + places.starts[kPayloadColumn]);
  if (offsets[0] != 0 || offsets[rows] != payload_bytes || !std::is_sorted(offsets, offsets + rows + 1)) {
    return Status::Invalid("payloads that do not follow each other");
  }
  auto entries = std::make_shared<OwnedEntries>(rows, std::move(space));
  ARROW_RETURN_NOT_OK(CheckEntries(*entries, /*snapshot=*/false));
  return entries;
}

}  // namespace marble
