// The columns of log entries, and where they lie when they share one allocation: in memory, on their way to a peer, and in a frame of the log.
//
// Invariant: each column begins at a multiple of 64 bytes, the payloads' offsets last, and behind them the payloads.
#pragma once

#include <cstdint>
#include <cstring>
#include <memory>
#include <utility>
#include <vector>

#include "arrow/api.h"
#include "arrow/util/bit_util.h"

namespace marble {

constexpr int kEntryColumns = 10;
constexpr int kPayloadColumn = 9;
constexpr int64_t kEntryWidths[kEntryColumns] = {4, 8, 8, 1, 8, 8, 8, 4, 8, 4};  // of the payloads: that of an offset

inline const std::shared_ptr<arrow::Schema>& EntrySchema() {
  static const std::shared_ptr<arrow::Schema> schema = arrow::schema({
      arrow::field("group", arrow::uint32(), false),
      arrow::field("index", arrow::uint64(), false),
      arrow::field("term", arrow::uint64(), false),
      arrow::field("kind", arrow::uint8(), false),
      arrow::field("session", arrow::uint64(), false),
      arrow::field("sequence", arrow::uint64(), false),
      arrow::field("time_us", arrow::uint64(), false),
      arrow::field("table", arrow::uint32(), false),
      arrow::field("checksum", arrow::uint64(), false),
      arrow::field("payload", arrow::binary(), false),
  });
  return schema;
}

struct EntryPlaces {
  int64_t starts[kEntryColumns + 1] = {0}, sizes[kEntryColumns];

  explicit EntryPlaces(int64_t rows) {
    for (int i = 0; i < kEntryColumns; ++i) {
      sizes[i] = (rows + (i == kPayloadColumn ? 1 : 0)) * kEntryWidths[i];
      starts[i + 1] = starts[i] + arrow::bit_util::RoundUpToMultipleOf64(sizes[i]);
    }
  }
  int64_t end() const { return starts[kEntryColumns]; }
};

// Borrowed pointers to the first row of every column.
struct Entries {
  int64_t rows = 0;
  const uint32_t* group = nullptr;
  const uint64_t* index = nullptr;
  const uint64_t* term = nullptr;
  const uint8_t* kind = nullptr;
  const uint64_t* session = nullptr;
  const uint64_t* sequence = nullptr;
  const uint64_t* time_us = nullptr;
  const uint32_t* table = nullptr;
  const uint64_t* checksum = nullptr;
  const int32_t* offsets = nullptr;
  const uint8_t* data = nullptr;  // from where the offsets count

  // `start` gives the first value of the column of a number.
  template <typename Start>
  static Entries At(int64_t rows, Start start, const uint8_t* data) {
    const auto u32 = [&](int column) { return reinterpret_cast<const uint32_t*>(start(column)); };
    const auto u64 = [&](int column) { return reinterpret_cast<const uint64_t*>(start(column)); };
    return {rows, u32(0), u64(1), u64(2), start(3), u64(4), u64(5), u64(6), u32(7), u64(8), reinterpret_cast<const int32_t*>(start(9)), data};
  }
  // Of a batch that is known to have `EntrySchema`, and values.
  static Entries Of(const arrow::RecordBatch& batch) {
    static const uint8_t empty = 0;
    if (batch.num_rows() == 0) return {};
    const auto* columns = batch.column_data().data();
    const auto start = [&](int i) { return columns[i]->buffers[1]->data() + columns[i]->offset * kEntryWidths[i]; };
    const auto& payloads = columns[kPayloadColumn]->buffers[2];
    return At(batch.num_rows(), start, payloads == nullptr ? &empty : payloads->data());
  }

  const uint8_t* column(int number) const {
    const void* const all[kEntryColumns] = {group, index, term, kind, session, sequence, time_us, table, checksum, offsets};
    return static_cast<const uint8_t*>(all[number]);
  }
  Entries Slice(int64_t first, int64_t count) const {
    return At(count, [&](int i) { return column(i) + first * kEntryWidths[i]; }, data);
  }
  int64_t size(int64_t row) const { return int64_t{offsets[row + 1]} - offsets[row]; }
  const uint8_t* payload(int64_t row) const { return data + offsets[row]; }
  int64_t payload_bytes() const { return rows == 0 ? 0 : int64_t{offsets[rows]} - offsets[0]; }
};

// Entries that keep their memory. They become a batch only for who asks: that is forty objects to make and to free. Immutable.
class OwnedEntries : public Entries {
 public:
  // So many lie in `space` as `EntryPlaces` says; their payloads behind them, unless these are given.
  OwnedEntries(int64_t count, std::shared_ptr<arrow::Buffer> space, std::shared_ptr<arrow::Buffer> payloads = nullptr)
      : Entries(In(count, *space, payloads.get())), space_(std::move(space)), payloads_(payloads == nullptr ? space_ : std::move(payloads)) {}
  // See `Entries::Of`.
  explicit OwnedEntries(std::shared_ptr<arrow::RecordBatch> batch)
      : Entries(Of(*batch)), payloads_(batch->column_data(kPayloadColumn)->buffers[2]), batch_(std::move(batch)) {}

  // Of a row that has one.
  std::shared_ptr<arrow::Buffer> Payload(int64_t row) const { return Part(payloads_, payload(row), size(row)); }
  std::shared_ptr<arrow::RecordBatch> Batch() const {
    if (batch_ != nullptr) return batch_;
    const EntryPlaces places(rows);
    std::vector<std::shared_ptr<arrow::ArrayData>> columns;
    columns.reserve(kEntryColumns);
    for (int i = 0; i < kEntryColumns; ++i) {
      arrow::BufferVector buffers(i == kPayloadColumn ? 3 : 2);
      buffers[1] = Part(space_, column(i), places.sizes[i]);
      if (i == kPayloadColumn) buffers[2] = Part(payloads_, data, payload_bytes());
      columns.push_back(arrow::ArrayData::Make(EntrySchema()->field(i)->type(), rows, std::move(buffers), /*null_count=*/0));
    }
    return arrow::RecordBatch::Make(EntrySchema(), rows, std::move(columns));
  }

 private:
  static Entries In(int64_t count, const arrow::Buffer& space, const arrow::Buffer* payloads) {
    const EntryPlaces places(count);
    return At(count, [&](int i) { return space.data() + places.starts[i]; }, payloads == nullptr ? space.data() + places.end() : payloads->data());
  }
  static std::shared_ptr<arrow::Buffer> Part(const std::shared_ptr<arrow::Buffer>& whole, const uint8_t* start, int64_t bytes) {
    return arrow::SliceBuffer(whole, start - whole->data(), bytes);
  }

  const std::shared_ptr<arrow::Buffer> space_, payloads_;
  const std::shared_ptr<arrow::RecordBatch> batch_;  // if they came as one
};
using EntriesRef = std::shared_ptr<OwnedEntries>;

// The consecutive entries [first, end), with `bytes` of payloads.
struct EntryRun {
  uint64_t first = 1, end = 1;
  int64_t bytes = 0;
  EntriesRef rows;
};

// Copies `from` to `row` and behind it in `space`, which has `places`. `filled`: bytes of payloads that are there already. Returns how many there are then.
inline int32_t CopyEntries(const Entries& from, const EntryPlaces& places, uint8_t* space, int64_t row, int32_t filled) {
  if (from.rows == 0) return filled;
  for (int i = 0; i < kPayloadColumn; ++i) {
    std::memcpy(space + places.starts[i] + row * kEntryWidths[i], from.column(i), static_cast<size_t>(from.rows * kEntryWidths[i]));
  }
  const auto bytes = static_cast<int32_t>(from.payload_bytes());
  if (bytes > 0) std::memcpy(space + places.end() + filled, from.payload(0), static_cast<size_t>(bytes));
  uint8_t* const ends = space + places.starts[kPayloadColumn];
  for (int64_t i = 0; i <= from.rows; ++i) {
    const int32_t offset = from.offsets[i] - from.offsets[0] + filled;
    std::memcpy(ends + (row + i) * 4, &offset, 4);
  }
  return filled + bytes;
}

}  // namespace marble
