// A stream to a node on which several pipelines write, each in a line of its own (part_writes.hpp).
#pragma once

#include <cstdint>
#include <memory>

#include "arrow/api.h"
#include "raft/part_writes.hpp"

namespace marble {

class LineStream {
 public:
  virtual ~LineStream() = default;
  // What one pipeline writes, or deletes (`kind`), leaves in its order; perhaps not before `Flush`.
  virtual arrow::Status Write(PartWrite place, uint32_t kind, const std::shared_ptr<arrow::RecordBatch>& rows) = 0;
  virtual void Flush() = 0;
  virtual void Cancel() = 0;
};

}  // namespace marble
