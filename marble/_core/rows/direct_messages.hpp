// IPC messages of usual batches, written and read without Arrow's flatbuffers, which cost more than the values of a few rows.
//
// Arrow's writer gives all batches the same metadata but for some numbers: `MessageFront`, where each buffer lies, and each column's rows and nulls.
// Ownership: a batch that is read shares the message's memory. Thread safety: none is shared.
// Invariants:
//  1. What is written is what Arrow's writer makes of buffers that have nothing but these rows.
//  2. Only what has this very form is read, and as Arrow's reader would. All else is left to that.
#pragma once

#include <algorithm>
#include <cstdint>
#include <cstring>
#include <memory>
#include <span>
#include <string_view>
#include <utility>
#include <vector>

#include "arrow/api.h"
#include "arrow/util/bit_util.h"

namespace marble {

// Whether `buffer` has nothing but zeros from `start` on.
inline bool IsZero(const arrow::Buffer& buffer, int64_t start) {
  return std::all_of(buffer.data() + start, buffer.data() + buffer.size(), [](uint8_t byte) { return byte == 0; });
}

// Names are those of Arrow's Message.fbs.
struct FieldNode {
  int64_t length, null_count;
};
struct BufferPlace {
  int64_t offset, length;
};
struct MessageFront {
  uint32_t continuation = UINT32_MAX, metadata_bytes = 0;
  uint32_t to_message = 20, padding = 0;
  uint16_t message_vtable[6] = {12, 22, 6, 5, 8, 12};
  uint32_t to_message_vtable = 12;
  uint8_t record_batch_of_v5[4] = {0, 3, 4, 0};
  uint32_t to_batch = 24;
  int64_t body_bytes = 0;
  uint16_t batch_vtable[6] = {0, 10, 24, 12, 4, 8};
  uint32_t to_batch_vtable = 10, to_nodes = 0, to_buffers = 16;
  int64_t rows = 0;
  uint32_t more_padding = 0, buffers = 0;

  static MessageFront Of(int64_t rows, int64_t nodes, int64_t buffers, int64_t body_bytes) {
    MessageFront front{.body_bytes = body_bytes, .to_nodes = static_cast<uint32_t>(28 + 16 * buffers), .rows = rows, .buffers = static_cast<uint32_t>(buffers)};
    front.metadata_bytes = static_cast<uint32_t>(arrow::bit_util::RoundUpToMultipleOf64(front.nodes_at() + 16 * nodes) - 8);
    return front;
  }
  // Their count stands in the four bytes before.
  int64_t nodes_at() const { return int64_t{sizeof(MessageFront)} + 16 * int64_t{buffers} + 8; }
  int64_t body_at() const { return int64_t{metadata_bytes} + 8; }
  int64_t end() const { return body_at() + arrow::bit_util::RoundUpToMultipleOf64(body_bytes); }
  bool operator==(const MessageFront&) const = default;
};
static_assert(sizeof(MessageFront) == 88);

// Columns come in Arrow's order, each before those in it. Their memory is borrowed until `Finish`.
class DirectWriter {
 public:
  explicit DirectWriter(size_t columns) {
    nodes_.reserve(columns);
    buffers_.reserve(3 * columns);
  }

  // One without nulls, and with these containers as its buffers.
  template <typename... Buffers>
  void AddColumn(size_t rows, const Buffers&... buffers) {
    nodes_.push_back({static_cast<int64_t>(rows), 0});
    buffers_.emplace_back();
    (buffers_.push_back(std::as_bytes(std::span(buffers))), ...);
  }
  // False: it is not for here, and this writer is of no more use.
  bool Add(const arrow::ArrayData& column) {
    const auto type = column.type->id();
    const bool text = arrow::is_binary_like(type);
    if (column.length <= 0 || !(text || arrow::is_primitive(type) || arrow::is_fixed_size_binary(type))) return false;
    nodes_.push_back({column.length, column.GetNullCount()});
    if (nodes_.back().null_count == 0) {
      buffers_.emplace_back();
    } else if (!AddBits(column.buffers[0], column.offset, column.length)) {
      return false;
    }
    const int64_t width = text ? 32 : column.type->bit_width();
    if (width == 0 || !AddBits(column.buffers[1], column.offset * width, (column.length + text) * width)) return false;
    if (!text) return true;
    const auto* offsets = column.GetValues<int32_t>(1);
    return offsets[0] == 0 && AddBits(column.buffers[2], 0, 8 * int64_t{offsets[column.length]});
  }

  arrow::Result<std::shared_ptr<arrow::Buffer>> Finish(arrow::MemoryPool* pool = arrow::default_memory_pool()) const {
    using arrow::bit_util::RoundUpToMultipleOf8;
    int64_t body_bytes = 0;
    for (const auto& buffer : buffers_) body_bytes += RoundUpToMultipleOf8(std::ssize(buffer));
    const auto front = MessageFront::Of(nodes_.front().length, std::ssize(nodes_), std::ssize(buffers_), body_bytes);
    ARROW_ASSIGN_OR_RAISE(std::shared_ptr<arrow::Buffer> message, arrow::AllocateBuffer(front.end(), pool));
    auto* const start = message->mutable_data_as<std::byte>();
    std::byte* next = start;
    const auto put = [&next](const auto& value) { next = std::ranges::copy(std::as_bytes(std::span(&value, 1)), next).out; };
    const auto pad_to = [&](int64_t end) { next = std::ranges::fill(next, start + end, std::byte{}); };
    put(front);
    for (int64_t offset = 0; const auto& buffer : buffers_) {
      put(BufferPlace{offset, std::ssize(buffer)});
      offset += RoundUpToMultipleOf8(std::ssize(buffer));
    }
    pad_to(front.nodes_at() - 4);
    put(static_cast<uint32_t>(nodes_.size()));
    for (const FieldNode& node : nodes_) put(node);
    pad_to(front.body_at());
    for (const auto& buffer : buffers_) {
      next = std::copy_n(buffer.data(), buffer.size(), next);
      pad_to(RoundUpToMultipleOf8(next - start));
    }
    pad_to(front.end());
    return message;
  }

 private:
  bool AddBits(const std::shared_ptr<arrow::Buffer>& buffer, int64_t first, int64_t count) {
    const int64_t bytes = arrow::bit_util::BytesForBits(count);
    if (buffer == nullptr || !buffer->is_cpu() || first % 8 != 0 || count < 0 || first / 8 + bytes > buffer->size()) return false;
    buffers_.emplace_back(buffer->data_as<std::byte>() + first / 8, static_cast<size_t>(bytes));
    return true;
  }

  std::vector<FieldNode> nodes_;
  std::vector<std::span<const std::byte>> buffers_;
};

// A column of texts or bytes, where it lies in its message.
struct DirectTexts {
  std::span<const int32_t> ends;
  std::span<const char> bytes;

  std::string_view operator[](size_t row) const { return {bytes.data() + ends[row], bytes.data() + ends[row + 1]}; }
};

// For one message.
class DirectReader {
 public:
  explicit DirectReader(const std::shared_ptr<arrow::Buffer>& message) : message_(message) {}

  // Null: it is not for here.
  std::shared_ptr<arrow::RecordBatch> Read(const std::shared_ptr<arrow::Schema>& schema) {
    if (!Open()) return nullptr;
    arrow::ArrayDataVector columns;
    if (!ReadColumns(schema->fields(), 0, &columns) || !at_end()) return nullptr;
    auto batch = arrow::RecordBatch::Make(schema, front_.rows, std::move(columns));
    return batch->Validate().ok() ? batch : nullptr;
  }

  // For who knows the columns and wants no arrays: after `Open` each is taken in Arrow's order. It has `count` rows, no nulls, and is valid in full, but
  // for what its bytes say. False: it is not for here.
  bool Open() {
    const int64_t size = message_->size();
    if (message_->address() % 8 != 0 || size < int64_t{sizeof(front_)} || size > INT32_MAX) return false;
    std::memcpy(&front_, message_->data(), sizeof(front_));
    if (front_.nodes_at() > size || front_.rows <= 0 || front_.body_bytes <= 0 || front_.body_bytes > size) return false;
    const uint32_t nodes = *At<uint32_t>(front_.nodes_at() - 4);
    if (nodes > front_.buffers || front_ != MessageFront::Of(front_.rows, nodes, front_.buffers, front_.body_bytes) || front_.end() != size) return false;
    nodes_ = {At<FieldNode>(front_.nodes_at()), nodes};
    places_ = {At<BufferPlace>(sizeof(front_)), front_.buffers};
    return IsZero(*message_, front_.body_at() + front_.body_bytes);
  }
  size_t rows() const { return static_cast<size_t>(front_.rows); }
  bool at_end() const { return nodes_.empty() && places_.empty() && read_bytes_ == front_.body_bytes; }
  template <typename T>
  bool TakeValues(size_t count, std::span<const T>* values) {
    return TakeNode(count) && TakeBuffer(count, values);
  }
  // Of lists: the column of their `ends->back()` items follows.
  bool TakeEnds(size_t count, std::span<const int32_t>* ends) {
    return TakeNode(count) && TakeBuffer(count + 1, ends) && ends->front() == 0 && std::ranges::is_sorted(*ends);
  }
  bool TakeTexts(size_t count, DirectTexts* texts) {
    return TakeEnds(count, &texts->ends) && TakeBuffer(static_cast<size_t>(texts->ends.back()), &texts->bytes);
  }

 private:
  static constexpr int kDepthMax = 8;

  template <typename T>
  const T* At(int64_t offset) const {
    return reinterpret_cast<const T*>(message_->data() + offset);
  }
  bool TakePlace(BufferPlace* place) {
    if (places_.empty()) return false;
    *place = Take(&places_);
    if (place->offset != read_bytes_ || place->length < 0 || place->length > front_.body_bytes - place->offset) return false;
    read_bytes_ += arrow::bit_util::RoundUpToMultipleOf8(place->length);
    return true;
  }
  bool TakeNode(size_t count) {
    if (nodes_.empty()) return false;
    const auto [length, null_count] = Take(&nodes_);
    BufferPlace validity;
    return std::cmp_equal(length, count) && null_count == 0 && TakePlace(&validity);
  }
  template <typename T>
  bool TakeBuffer(size_t count, std::span<const T>* values) {
    BufferPlace place;
    if (!TakePlace(&place) || static_cast<size_t>(place.length) / sizeof(T) < count) return false;
    *values = {At<T>(front_.body_at() + place.offset), count};
    return true;
  }

  // 0: such a column is not for here.
  static size_t CountBuffers(arrow::Type::type type) {
    if (type == arrow::Type::STRUCT || type == arrow::Type::FIXED_SIZE_LIST) return 1;
    if (arrow::is_primitive(type) || arrow::is_fixed_size_binary(type) || arrow::is_var_length_list(type)) return 2;
    return arrow::is_base_binary_like(type) ? 3 : 0;
  }
  bool ReadColumns(const arrow::FieldVector& fields, int depth, arrow::ArrayDataVector* columns) {
    columns->reserve(fields.size());
    for (const auto& field : fields) {
      const auto& type = field->type();
      arrow::BufferVector buffers(CountBuffers(type->id()));
      if (buffers.empty() || depth == kDepthMax || nodes_.empty()) return false;
      const auto [length, null_count] = Take(&nodes_);
      if (null_count < 0 || null_count > length) return false;
      for (size_t i = 0; i < buffers.size(); ++i) {
        BufferPlace place;
        if (!TakePlace(&place)) return false;
        if (i > 0 || null_count > 0) buffers[i] = arrow::SliceBuffer(message_, front_.body_at() + place.offset, place.length);
      }
      columns->push_back(arrow::ArrayData::Make(type, length, std::move(buffers), null_count));
      if (!ReadColumns(type->fields(), depth + 1, &columns->back()->child_data)) return false;
    }
    return true;
  }
  template <typename T>
  static T Take(std::span<const T>* left) {
    return std::exchange(*left, left->subspan(1)).front();
  }

  const std::shared_ptr<arrow::Buffer>& message_;
  MessageFront front_;
  std::span<const FieldNode> nodes_;  // that are left
  std::span<const BufferPlace> places_;
  int64_t read_bytes_ = 0;  // of the body
};

}  // namespace marble
