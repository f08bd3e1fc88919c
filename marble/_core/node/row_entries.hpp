// Validates rows and encodes them as the payload of a log entry.
#pragma once

#include <memory>
#include <utility>

#include "apply/change_parts.hpp"
#include "node/mailbox.hpp"
#include "raft/entry_batch.hpp"
#include "rows/aligned.hpp"
#include "rows/plain_table.hpp"

namespace marble {

// `rows` are written into `table`, or are keys to delete from it. False if they are invalid, or take more than `bytes_max`.
inline bool EncodeRows(const PlainTable& table, const std::shared_ptr<RecordBatch>& rows, int64_t bytes_max, ProposalData* out) {
  const auto aligned = AlignedBatch(rows);
  if (!aligned.ok() || !table.Fits(**aligned)) return false;
  out->kind = table.kind;
  out->table = table.id;
  return EncodePayload(**aligned).Value(&out->payload).ok() && out->payload->size() <= bytes_max;
}

// A write of this process, whose caller has validated its `rows`. Without rows the request has its payload.
struct LocalWrite {
  Request request;
  std::shared_ptr<RecordBatch> rows;
  void* replicator = nullptr;

  Status Encode() { return rows == nullptr ? Status::OK() : EncodePayload(*rows).Value(&request.entry.payload); }
};

}  // namespace marble
