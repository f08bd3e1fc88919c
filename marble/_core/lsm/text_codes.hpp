// The texts of one column of a file as small numbers, kept after the first read that wanted them: later ones leave the texts alone.
//
// Layout: of each block one or two bytes a row, which name entries that all blocks share. The number of a null is 0.
// Ownership: a guest of the cache, which shares nothing with the file. Who reads it shares it, whatever the cache lets go.
// Thread safety: any thread. What was found stays as it is.
// Invariants:
//   1. A block never changes, and neither do the numbers of entries: codes are right as long as there is the file.
//   2. Memory is asked for before it is taken.
#pragma once

#include "lsm/block_cache.hpp"
#include "rows/text_dictionary.hpp"

#include <arrow/array/data.h>
#include <arrow/buffer.h>
#include <arrow/result.h>

#include <algorithm>
#include <cstdint>
#include <memory>
#include <mutex>
#include <utility>
#include <vector>

namespace marble {

// The rows of a block.
struct TextCodes {
  int64_t rows = 0;
  int64_t nulls = 0;
  std::shared_ptr<arrow::Buffer> validity;
  std::vector<uint8_t> narrow;  // One of both has the numbers.
  std::vector<uint16_t> wide;
  int32_t entries = 0;  // Numbers are below it, but for that of a null.
};

class FileTexts : public Guest {
 public:
  FileTexts(size_t blocks, uint64_t rows)
      : count_(blocks), entries_max_(std::clamp<uint64_t>(rows / kRowsOfEntry, kNarrow, kWide)) {}

  // What is kept of a block, or null.
  std::shared_ptr<const TextCodes> Find(size_t block) {
    const std::lock_guard<std::mutex> guard(mutex_);
    return blocks_.empty() ? nullptr : blocks_[block];
  }

  // Keeps the texts of a block, unless there is no room, or they are too different for it to be worth while: then null.
  arrow::Result<std::shared_ptr<const TextCodes>> Keep(size_t block, const arrow::ArrayData& texts, BlockCache* cache) {
    const std::lock_guard<std::mutex> guard(mutex_);
    if (!blocks_.empty() && (blocks_[block] != nullptr || refused_)) return blocks_[block];
    const auto rows = static_cast<uint64_t>(texts.length);
    const uint64_t codes_bytes = sizeof(TextCodes) + rows / 8 + 64 + 2 * rows;
    const uint64_t bytes = codes_bytes + entries_.BytesWith(rows, static_cast<uint64_t>(AboutBytes(texts)));
    const uint64_t places = blocks_.empty() ? count_ * sizeof(blocks_[0]) : 0;
    if (!cache->Grow(this, places + bytes - charged_)) return std::shared_ptr<const TextCodes>();
    blocks_.resize(count_);
    auto codes = std::make_shared<TextCodes>();
    codes->rows = texts.length;
    codes->nulls = texts.GetNullCount();
    ARROW_ASSIGN_OR_RAISE(codes->validity, CopyValidity(texts));
    codes->wide.resize(rows);
    NumberTexts(texts, &entries_, [&](int64_t row, int32_t number) {
      codes->wide[static_cast<size_t>(row)] = static_cast<uint16_t>(number);
    });
    codes->entries = entries_.size();
    refused_ = static_cast<uint64_t>(codes->entries) > entries_max_;
    if (!refused_ && codes->entries <= int32_t{kNarrow}) {
      codes->narrow.assign(codes->wide.begin(), codes->wide.end());
      codes->wide = {};
    }
    const uint64_t entries_bytes = entries_.BytesWith(0, 0);
    const uint64_t kept = refused_ ? 0 : codes_bytes - (codes->wide.empty() ? rows : 0);
    cache->Shrink(this, bytes - entries_bytes - kept);
    charged_ = entries_bytes;
    if (!refused_) blocks_[block] = std::move(codes);
    return blocks_[block];
  }

  // Calls `put` with the entries [first, end), in their order.
  template <typename Put>
  void ReadEntries(int32_t first, int32_t end, Put put) {
    const std::lock_guard<std::mutex> guard(mutex_);
    for (int32_t number = first; number < end; ++number) put(entries_[number]);
  }

 private:
  static constexpr uint64_t kRowsOfEntry = 8;
  static constexpr uint64_t kNarrow = 1 << 8;
  static constexpr uint64_t kWide = 1 << 16;

  std::mutex mutex_;
  const size_t count_;  // Of blocks.
  std::vector<std::shared_ptr<const TextCodes>> blocks_;  // Empty until the first is kept.
  TextEntries entries_;
  const uint64_t entries_max_;
  uint64_t charged_ = 0;  // For the entries.
  bool refused_ = false;  // Whether there are too many of them.
};

}  // namespace marble
