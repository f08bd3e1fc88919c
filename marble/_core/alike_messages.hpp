// IPC messages of small batches that differ in nothing but their values, as those of transactions mostly do: what one of them says of itself holds
// for all. To write it anew, or to check and read it again, costs more than the values.
//
// Ownership: each thread knows some for itself. Thread safety: for one thread.
// Invariants:
//  1. A batch is read as Arrow's reader would, from a message that is the same to the byte up to its values, and of the same types.
//  2. A payload is written as Arrow's writer would, and is the same to the byte whatever its thread knows: a transaction makes only what it has held.
#pragma once

#include <algorithm>
#include <array>
#include <cstdint>
#include <cstring>
#include <memory>
#include <optional>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "arrow/api.h"

namespace marble {

constexpr size_t kAlikeMax = 16;  // that a thread knows
constexpr int64_t kAlikeBytesMax = 4096;

// Whether `buffer` has nothing but zeros from `start` on.
inline bool IsZero(const arrow::Buffer& buffer, int64_t start) {
  return std::all_of(buffer.data() + start, buffer.data() + buffer.size(), [](uint8_t byte) { return byte == 0; });
}

// Some of what was seen; the next takes the place of the oldest.
template <typename Known>
class KnownOnes {
 public:
  template <typename Is>
  const Known* Find(Is is) const {
    const auto found = std::find_if(all_.begin(), all_.end(), is);
    return found == all_.end() ? nullptr : &*found;
  }
  void Add(Known known) {
    if (all_.size() < kAlikeMax) {
      all_.push_back(std::move(known));
    } else {
      all_[next_++ % kAlikeMax] = std::move(known);
    }
  }

 private:
  std::vector<Known> all_;
  size_t next_ = 0;
};

class AlikeMessages {
 public:
  // The batch in the message of `metadata` and `body`; null: it is not known how it lies.
  std::shared_ptr<arrow::RecordBatch> Read(const arrow::Buffer& metadata, const std::shared_ptr<arrow::Buffer>& body,
                                           const std::shared_ptr<arrow::Schema>& schema) const {
    const std::string_view text(metadata);
    const Known* known = known_.Find([&](const Known& each) { return each.body == body->size() && each.metadata == text && IsOf(each, *schema); });
    if (known == nullptr || !IsZero(*body, known->end)) return nullptr;
    std::vector<std::shared_ptr<arrow::ArrayData>> columns;
    columns.reserve(known->columns.size());
    for (const Column& column : known->columns) columns.push_back(Read(column, body));
    auto batch = arrow::RecordBatch::Make(schema, known->rows, std::move(columns));
    return batch->Validate().ok() ? batch : nullptr;
  }

  // Such a message was read as `batch`, which nobody has looked at yet. `end`: of what it says it has in `body`.
  void Learn(const arrow::Buffer& metadata, const arrow::Buffer& body, int64_t end, const arrow::RecordBatch& batch) {
    if (body.size() > kAlikeBytesMax) return;
    Known known{metadata.ToString(), body.size(), end, batch.num_rows(), {}};
    for (const auto& data : batch.column_data()) {
      if (!Learn(*data, body, &known.columns.emplace_back())) return;
    }
    known_.Add(std::move(known));
  }

 private:
  struct Column {
    std::shared_ptr<arrow::DataType> type;
    int64_t rows, nulls;
    std::vector<std::optional<std::pair<int64_t, int64_t>>> buffers;  // where each lies in the body, and its size
    std::vector<Column> children;
  };
  struct Known {
    std::string metadata;
    int64_t body, end, rows;
    std::vector<Column> columns;
  };

  static std::shared_ptr<arrow::ArrayData> Read(const Column& column, const std::shared_ptr<arrow::Buffer>& body) {
    std::vector<std::shared_ptr<arrow::Buffer>> buffers;
    buffers.reserve(column.buffers.size());
    for (const auto& place : column.buffers) buffers.push_back(place ? arrow::SliceBuffer(body, place->first, place->second) : nullptr);
    auto data = arrow::ArrayData::Make(column.type, column.rows, std::move(buffers), column.nulls);
    for (const Column& child : column.children) data->child_data.push_back(Read(child, body));
    return data;
  }
  // False: not all of `data` lies in `body`.
  static bool Learn(const arrow::ArrayData& data, const arrow::Buffer& body, Column* column) {
    if (data.dictionary != nullptr || data.offset != 0) return false;
    *column = {data.type, data.length, data.null_count, {}, {}};
    for (const auto& buffer : data.buffers) {
      column->buffers.emplace_back();
      if (buffer == nullptr) continue;
      const int64_t start = buffer->size() == 0 ? 0 : buffer->data() - body.data();
      if (start < 0 || start + buffer->size() > body.size()) return false;
      column->buffers.back() = {start, buffer->size()};
    }
    const auto learns = [&](const auto& child) { return Learn(*child, body, &column->children.emplace_back()); };
    return std::all_of(data.child_data.begin(), data.child_data.end(), learns);
  }

  static bool IsOf(const Known& known, const arrow::Schema& schema) {
    if (static_cast<size_t>(schema.num_fields()) != known.columns.size()) return false;
    for (int i = 0; i < schema.num_fields(); ++i) {
      const auto& type = schema.field(i)->type();
      const auto& other = known.columns[static_cast<size_t>(i)].type;
      if (type != other && !type->Equals(*other, /*check_metadata=*/true)) return false;
    }
    return true;
  }

  KnownOnes<Known> known_;
};

// Of batches whose columns have whole bytes for each row, and no nulls.
class AlikePayloads {
 public:
  static bool May(const arrow::RecordBatch& batch) {
    int64_t bytes = 0;
    for (const auto& column : batch.column_data()) {
      if (WidthOf(*column) == 0 || column->GetNullCount() != 0 || column->buffers[1] == nullptr) return false;
      bytes += batch.num_rows() * WidthOf(*column);
    }
    return batch.num_rows() > 0 && bytes > 0 && bytes <= kAlikeBytesMax / 4;
  }

  // `batch` with nothing but its values in its buffers. Of others Arrow writes some of what lies behind them.
  static std::shared_ptr<arrow::RecordBatch> Trimmed(const arrow::RecordBatch& batch) {
    std::vector<std::shared_ptr<arrow::ArrayData>> columns;
    for (const auto& column : batch.column_data()) {
      const int64_t width = WidthOf(*column);
      auto values = arrow::SliceBuffer(column->buffers[1], column->offset * width, batch.num_rows() * width);
      columns.push_back(arrow::ArrayData::Make(column->type, batch.num_rows(), {nullptr, std::move(values)}, 0));
    }
    return arrow::RecordBatch::Make(batch.schema(), batch.num_rows(), std::move(columns));
  }

  // The payload of `batch`; null: none that is alike is known. Asked only what `May`.
  std::shared_ptr<arrow::Buffer> Encode(const arrow::RecordBatch& batch) const {
    const Known* known = known_.Find([&](const Known& each) { return IsAlike(each, batch); });
    if (known == nullptr) return nullptr;
    auto made = arrow::AllocateBuffer(static_cast<int64_t>(known->payload.size()));
    if (!made.ok()) return nullptr;
    std::shared_ptr<arrow::Buffer> payload = *std::move(made);
    std::memcpy(payload->mutable_data(), known->payload.data(), known->payload.size());
    for (size_t i = 0; i < known->columns.size(); ++i) {
      const auto& column = *batch.column_data(static_cast<int>(i));
      const auto& [width, at] = known->columns[i];
      std::memcpy(payload->mutable_data() + at, column.buffers[1]->data() + column.offset * width, static_cast<size_t>(known->rows * width));
    }
    return payload;
  }

  // `payload` is that of one that was `Trimmed`, and was read from there as `batch`.
  void Learn(const arrow::RecordBatch& batch, const arrow::Buffer& payload) {
    Known known{batch.num_rows(), {}, payload.ToString()};
    for (const auto& column : batch.column_data()) {
      const int64_t at = column->buffers[1]->data() - payload.data();
      if (at < 0 || at + column->buffers[1]->size() > payload.size()) return;
      known.columns.emplace_back(WidthOf(*column), at);
    }
    known_.Add(std::move(known));
  }

 private:
  struct Known {
    int64_t rows;
    std::vector<std::pair<int64_t, int64_t>> columns;  // bytes of a value, and where the first one lies
    std::string payload;
  };

  // Bytes of a value; 0: others are to look at it.
  static int64_t WidthOf(const arrow::ArrayData& column) {
    const auto id = column.type->id();
    if (!arrow::is_fixed_width(id) || id == arrow::Type::DICTIONARY || id == arrow::Type::BOOL) return 0;
    return column.type->byte_width();
  }
  static bool IsAlike(const Known& known, const arrow::RecordBatch& batch) {
    if (known.rows != batch.num_rows() || known.columns.size() != static_cast<size_t>(batch.num_columns())) return false;
    for (size_t i = 0; i < known.columns.size(); ++i) {
      if (WidthOf(*batch.column_data(static_cast<int>(i))) != known.columns[i].first) return false;
    }
    return true;
  }

  KnownOnes<Known> known_;
};

}  // namespace marble
