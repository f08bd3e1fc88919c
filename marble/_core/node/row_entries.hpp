// Validates rows and encodes them as the payload of a log entry.
#pragma once

#include <memory>
#include <utility>
#include <vector>

#include "apply/change_parts.hpp"
#include "raft/entry_batch.hpp"
#include "rows/aligned.hpp"
#include "rows/plain_table.hpp"

namespace marble {

// Rows that are written into a table, or keys that are deleted from it.
struct RowChange {
  const PlainTable* table;
  std::shared_ptr<RecordBatch> rows;
};

// False if the rows are invalid for their table, or take more than `bytes_max`.
inline bool EncodeRowChange(const RowChange& change, int64_t bytes_max, ProposalData* out) {
  const auto aligned = AlignedBatch(change.rows);
  if (!aligned.ok() || !change.table->Fits(**aligned)) return false;
  out->kind = change.table->kind;
  out->table = change.table->id;
  return EncodePayload(**aligned).Value(&out->payload).ok() && out->payload->size() <= bytes_max;
}

// The same for one or more changes. Several become a transaction.
inline bool EncodeRowChanges(const std::vector<RowChange>& changes, int64_t bytes_max, ProposalData* out) {
  if (changes.size() == 1) return EncodeRowChange(changes[0], bytes_max, out);
  if (changes.empty() || changes.size() > kPartsMax) return false;
  std::vector<ChangePart> parts;
  int64_t bytes = 0;
  for (const RowChange& change : changes) {
    if (!EncodeRowChange(change, bytes_max - bytes, out)) return false;
    bytes += out->payload->size();
    parts.push_back({out->kind, out->table, out->payload});
  }
  *out = {.kind = kTransaction};
  return EncodeParts(parts, /*conditional=*/false).Value(&out->payload).ok() && out->payload->size() <= bytes_max;
}

}  // namespace marble
