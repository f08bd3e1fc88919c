// Writing a column of texts as numbers into a dictionary of those that occur: who groups or joins by it compares numbers.
//
// Layout: Arrow's dictionary<int32, T>, whose entries come in the order in which they first occur. A null is a null number.
// Ownership: what is returned shares nothing with the texts.
// Thread safety: pure functions.
// Invariants:
//   1. Equal texts have one entry, others have two.
#pragma once

#include "lsm/gather.hpp"

#include <arrow/array/data.h>
#include <arrow/buffer.h>
#include <arrow/result.h>
#include <arrow/type.h>
#include <arrow/util/bit_util.h>
#include <arrow/util/bitmap_ops.h>

#ifndef XXH_INLINE_ALL
#define XXH_INLINE_ALL
#endif
#include <arrow/vendored/xxhash/xxhash.h>

#include <algorithm>
#include <cstdint>
#include <cstring>
#include <limits>
#include <memory>
#include <string_view>
#include <utility>
#include <vector>

namespace marble {

// Of texts with up to 16 bytes the two words say everything; of longer ones `low` is a hash.
struct TextWords {
  uint64_t low = 0;
  uint64_t high = 0;

  // Inline: words that go through memory cost as much as all else.
  [[gnu::always_inline]] TextWords(const uint8_t* text, uint64_t size) noexcept {
    if (size > 16) {
      low = XXH3_64bits(text, size);
    } else if (size >= 8) {
      std::memcpy(&low, text, 8);
      std::memcpy(&high, text + size - 8, 8);
    } else if (size >= 4) {
      uint32_t first;
      uint32_t last;
      std::memcpy(&first, text, 4);
      std::memcpy(&last, text + size - 4, 4);
      low = uint64_t{last} << 32 | first;
    } else if (size > 0) {
      low = uint64_t{text[size - 1]} << 16 | uint64_t{text[size / 2]} << 8 | text[0];
    }
  }
  [[gnu::always_inline]] uint64_t Hash(uint64_t size) const noexcept {
    // Both halves of the product: the lower one knows nothing of the texts' last bytes.
    const auto mixed = static_cast<unsigned __int128>(low ^ 0x9E3779B97F4A7C15) * (high ^ size ^ 0xD6E8FEB86659FD93);
    return static_cast<uint64_t>(mixed) ^ static_cast<uint64_t>(mixed >> 64);
  }
};

// Different texts by number, from 0 on, in the order in which they first came.
class TextEntries {
 public:
  int32_t size() const noexcept { return static_cast<int32_t>(ends_.size() - 1); }
  std::string_view operator[](int32_t number) const noexcept {
    const uint64_t first = ends_[static_cast<size_t>(number)];
    return {reinterpret_cast<const char*>(bytes_.data()) + first, ends_[static_cast<size_t>(number) + 1] - first};
  }
  // Bytes of memory, at most, once there are so many entries more, with so many bytes.
  uint64_t BytesWith(uint64_t entries, uint64_t bytes) const noexcept {
    entries += ends_.size();
    const uint64_t slots = std::max<uint64_t>(slots_.size(), 4 * entries);
    return slots * sizeof(Slot) + 2 * (entries * sizeof(uint64_t) + bytes_.size() + bytes);
  }

  // The number of a text, which becomes an entry if it is none.
  int32_t Number(const uint8_t* text, uint64_t size) {
    const TextWords words(text, size);
    for (size_t at = words.Hash(size);; ++at) {
      const Slot& slot = slots_[at & (slots_.size() - 1)];
      if (slot.number < 0) return Add(at, words, text, size);
      if (slot.low != words.low || slot.high != words.high || slot.size != size) continue;
      if (size <= 16 || std::memcmp(text, bytes_.data() + ends_[static_cast<size_t>(slot.number)], size) == 0) return slot.number;
    }
  }

  // As a column of texts.
  arrow::Result<std::shared_ptr<arrow::ArrayData>> ToArray(const std::shared_ptr<arrow::DataType>& type) const {
    return type->id() == arrow::Type::STRING ? ToArray<int32_t>(type) : ToArray<int64_t>(type);
  }

 private:
  static constexpr size_t kSlotsMin = 64;

  struct Slot {
    uint64_t low, high;
    uint64_t size;
    int32_t number = -1;  // Of the entry; -1: the slot is empty.
  };

  [[gnu::noinline]] int32_t Add(size_t at, const TextWords& words, const uint8_t* text, uint64_t size) {
    const int32_t number = this->size();
    bytes_.insert(bytes_.end(), text, text + size);
    ends_.push_back(bytes_.size());
    slots_[at & (slots_.size() - 1)] = {words.low, words.high, size, number};
    if (ends_.size() * 2 > slots_.size()) Grow();
    return number;
  }

  void Grow() {
    std::vector<Slot> old(slots_.size() * 2);
    old.swap(slots_);
    for (const Slot& slot : old) {
      if (slot.number < 0) continue;
      const std::string_view text = (*this)[slot.number];
      size_t at = TextWords(reinterpret_cast<const uint8_t*>(text.data()), text.size()).Hash(text.size());
      while (slots_[at & (slots_.size() - 1)].number >= 0) ++at;
      slots_[at & (slots_.size() - 1)] = slot;
    }
  }

  template <typename Offset>
  arrow::Result<std::shared_ptr<arrow::ArrayData>> ToArray(const std::shared_ptr<arrow::DataType>& type) const {
    if (bytes_.size() > static_cast<uint64_t>(std::numeric_limits<Offset>::max())) {
      return arrow::Status::CapacityError("more bytes than offsets reach");
    }
    ARROW_ASSIGN_OR_RAISE(std::shared_ptr<arrow::Buffer> offsets,
                          arrow::AllocateBuffer(static_cast<int64_t>(ends_.size() * sizeof(Offset))));
    auto* ends = reinterpret_cast<Offset*>(offsets->mutable_data());
    for (size_t i = 0; i < ends_.size(); ++i) ends[i] = static_cast<Offset>(ends_[i]);
    ARROW_ASSIGN_OR_RAISE(std::shared_ptr<arrow::Buffer> data, arrow::AllocateBuffer(static_cast<int64_t>(bytes_.size())));
    CopyBytes(data->mutable_data(), bytes_.data(), bytes_.size());
    return arrow::ArrayData::Make(type, size(), {nullptr, std::move(offsets), std::move(data)}, 0);
  }

  std::vector<Slot> slots_ = std::vector<Slot>(kSlotsMin);  // A power of two of them, at most half full.
  std::vector<uint8_t> bytes_;
  std::vector<uint64_t> ends_{0};  // Entry i is [ends_[i], ends_[i + 1]) of the bytes.
};

template <typename Offset, typename Put>
void NumberTexts(const arrow::ArrayData& texts, TextEntries* entries, Put put) {
  const Offset* offsets = texts.GetValues<Offset>(1);
  const uint8_t* bytes = texts.buffers[2] == nullptr ? kNothing : texts.buffers[2]->data();
  const uint8_t* valid = texts.GetNullCount() == 0 ? nullptr : texts.buffers[0]->data();
  for (int64_t row = 0; row < texts.length; ++row) {
    const bool null = valid != nullptr && !arrow::bit_util::GetBit(valid, texts.offset + row);
    put(row, null ? 0 : entries->Number(bytes + offsets[row], static_cast<uint64_t>(offsets[row + 1] - offsets[row])));
  }
}

// Calls `put(row, number)` for each row of a column of strings or large strings. The number of a null is 0.
template <typename Put>
void NumberTexts(const arrow::ArrayData& texts, TextEntries* entries, Put put) {
  if (texts.type->id() == arrow::Type::STRING) return NumberTexts<int32_t>(texts, entries, put);
  NumberTexts<int64_t>(texts, entries, put);
}

// Which rows of a column are not null, from bit 0 on; null if all are.
inline arrow::Result<std::shared_ptr<arrow::Buffer>> CopyValidity(const arrow::ArrayData& column) {
  if (column.GetNullCount() == 0) return std::shared_ptr<arrow::Buffer>();
  return arrow::internal::CopyBitmap(arrow::default_memory_pool(), column.buffers[0]->data(), column.offset, column.length);
}

// A column of texts as numbers of `entries`.
inline arrow::Result<std::shared_ptr<arrow::ArrayData>> ToNumbers(const arrow::ArrayData& texts, TextEntries* entries) {
  ARROW_ASSIGN_OR_RAISE(std::shared_ptr<arrow::Buffer> numbers, arrow::AllocateBuffer(texts.length * 4));
  auto* to = reinterpret_cast<int32_t*>(numbers->mutable_data());
  NumberTexts(texts, entries, [to](int64_t row, int32_t number) { to[row] = number; });
  ARROW_ASSIGN_OR_RAISE(auto validity, CopyValidity(texts));
  return arrow::ArrayData::Make(arrow::int32(), texts.length, {std::move(validity), std::move(numbers)}, texts.GetNullCount());
}

// `numbers`, 32 bits each, with the texts that they stand for.
inline std::shared_ptr<arrow::ArrayData> WithEntries(const arrow::ArrayData& numbers, std::shared_ptr<arrow::ArrayData> entries) {
  auto out = numbers.Copy();
  out->type = arrow::dictionary(arrow::int32(), entries->type);
  out->dictionary = std::move(entries);
  return out;
}

inline bool IsText(const arrow::DataType& type) noexcept {
  return type.id() == arrow::Type::STRING || type.id() == arrow::Type::LARGE_STRING;
}

// Sets `out` to `batch` with dictionaries in place of these columns, which are strings or large strings.
inline arrow::Status EncodeTexts(const arrow::RecordBatch& batch, const std::vector<int>& columns,
                                 std::shared_ptr<arrow::RecordBatch>* out) noexcept {
  return Guarded([&]() -> arrow::Status {
    std::vector<std::shared_ptr<arrow::ArrayData>> data = batch.column_data();
    arrow::FieldVector fields = batch.schema()->fields();
    for (const int column : columns) {
      auto& texts = data[static_cast<size_t>(column)];
      auto& field = fields[static_cast<size_t>(column)];
      if (!IsText(*texts->type)) {
        return arrow::Status::Invalid("column '", field->name(), "' has no texts but ", texts->type->ToString());
      }
      TextEntries entries;
      ARROW_ASSIGN_OR_RAISE(const auto numbers, ToNumbers(*texts, &entries));
      ARROW_ASSIGN_OR_RAISE(auto dictionary, entries.ToArray(texts->type));
      texts = WithEntries(*numbers, std::move(dictionary));
      field = field->WithType(texts->type);
    }
    *out = arrow::RecordBatch::Make(arrow::schema(std::move(fields), batch.schema()->metadata()), batch.num_rows(), std::move(data));
    return arrow::Status::OK();
  });
}

}  // namespace marble
