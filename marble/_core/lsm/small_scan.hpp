// Scans whose rows fit into the answer to a small call. docs/reference/flight.md has the bytes.
//
// Ownership: rows may share the table's memory. Thread safety: pure.
// Invariant: a scan gives all of its rows or none, and ends soon either way, since other calls of its client wait meanwhile.
#pragma once

#include <algorithm>
#include <cstdint>
#include <cstring>
#include <memory>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "rows/joined_columns.hpp"
#include "lsm/lsm.hpp"

namespace marble {

constexpr int64_t kSmallScanBytesMax = 256 << 10;
constexpr uint64_t kSmallScanEffortMax = 4 << 20;

// The encoded keys from `lower` on and before `upper`.
struct KeyRange {
  std::string lower;
  std::optional<std::string> upper = std::nullopt;  // none: to the end

  bool Has(std::string_view key) const { return lower <= key && (!upper || key < *upper); }
  bool Covers(const KeyRange& other) const { return lower <= other.lower && (!upper || (other.upper && *other.upper <= *upper)); }
};

// What the payload of a call asks for. False: it is not sound.
inline bool ReadScan(const arrow::Buffer& payload, ScanOptions* options) {
  constexpr uint32_t kReverse = 1, kHasUpper = 2;
  struct {
    uint64_t limit;
    uint32_t flags, columns, lower, upper;
  } head;
  std::string_view left(payload);
  if (left.size() < sizeof(head)) return false;
  std::memcpy(&head, left.data(), sizeof(head));
  left.remove_prefix(sizeof(head));
  const size_t columns_bytes = size_t{head.columns} * sizeof(int);
  if (head.flags > (kReverse | kHasUpper) || head.columns == 0 || columns_bytes + head.lower + head.upper > left.size()) return false;
  options->columns.resize(head.columns);
  std::memcpy(options->columns.data(), left.data(), columns_bytes);
  options->lower = left.substr(columns_bytes, head.lower);
  options->upper = left.substr(columns_bytes + head.lower, head.upper);
  options->has_upper = (head.flags & kHasUpper) != 0;
  options->reverse = (head.flags & kReverse) != 0;
  options->limit = head.limit;
  auto sorted = options->columns;
  std::ranges::sort(sorted);
  return sorted.front() >= 0 && std::ranges::adjacent_find(sorted) == sorted.end();
}

// Sets `rows` to all that `options` ask for; to null if they are too many, or take too long to find.
inline arrow::Status ScanSmall(const LsmReader& reader, ScanOptions options, std::shared_ptr<arrow::RecordBatch>* rows) noexcept {
  return Guarded([&]() -> arrow::Status {
    *rows = nullptr;
    const int columns = reader.layout()->schema->num_fields();
    if (std::ranges::any_of(options.columns, [columns](int each) { return each >= columns; })) return arrow::Status::Invalid("no such column");
    options.batch_bytes_max = kSmallScanBytesMax / 4;
    options.effort_max = kSmallScanEffortMax;
    std::shared_ptr<MergeCursor> cursor;
    ARROW_RETURN_NOT_OK(reader.Scan(std::move(options), &cursor));
    arrow::RecordBatchVector batches;
    for (int64_t bytes = 0; bytes <= kSmallScanBytesMax;) {
      ScanBatch batch;
      const arrow::Status status = cursor->Next(&batch);
      if (status.IsCapacityError()) break;
      ARROW_RETURN_NOT_OK(status);
      if (batch.rows == nullptr) return (batches.empty() ? arrow::RecordBatch::MakeEmpty(cursor->schema()) : JoinBatches(batches)).Value(rows);
      for (const auto& column : batch.rows->column_data()) bytes += AboutBytes(*column);
      batches.push_back(std::move(batch.rows));
    }
    return arrow::Status::OK();
  });
}

}  // namespace marble
