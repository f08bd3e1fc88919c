// A column of texts that one scan gives as dictionaries: what its rows are numbered by, wherever they come from.
//
// Layout: int32 numbers of entries that all batches share until there are many; then the scan begins new ones.
// Ownership: shares what files keep of their texts (text_codes.hpp) while it reads them.
// Thread safety: for one thread at a time.
// Invariants:
//   1. Numbers are of the present entries: those of former ones were given out before `BeginAnew`.
#pragma once

#include "lsm/gather.hpp"
#include "lsm/text_codes.hpp"
#include "rows/text_dictionary.hpp"

#include <arrow/array/data.h>
#include <arrow/result.h>
#include <arrow/type.h>

#include <algorithm>
#include <cstdint>
#include <cstring>
#include <memory>
#include <string_view>
#include <unordered_map>
#include <utility>
#include <vector>

namespace marble {

class ScanTexts {
 public:
  // `read` is shared by all columns of a scan: see BlockCache::BeginRead. 0: none has read a file yet.
  ScanTexts(std::shared_ptr<arrow::DataType> type, std::shared_ptr<uint64_t> read) : type_(std::move(type)), read_(std::move(read)) {}

  // Whether there are so many entries that new ones are due.
  bool full() const noexcept { return entries_.size() >= kEntries || entries_.BytesWith(0, 0) >= kEntriesBytes; }
  void BeginAnew() {
    entries_ = {};
    given_.reset();
    files_.clear();
    last_ = nullptr;
  }

  arrow::Result<std::shared_ptr<arrow::ArrayData>> Number(const arrow::ArrayData& texts) { return ToNumbers(texts, &entries_); }

  // The numbers of a block whose texts are kept; else null.
  template <typename TableFile>
  arrow::Result<std::shared_ptr<arrow::ArrayData>> FindKept(const TableFile& file, size_t block, int column) {
    const auto codes = TextsOf(file, column)->texts->Find(block);
    if (codes == nullptr) return std::shared_ptr<arrow::ArrayData>();
    return Widen(*codes);
  }

  // The numbers of the block of which FindKept was just asked, if its texts can be kept from now on; else null.
  template <typename TableFile>
  arrow::Result<std::shared_ptr<arrow::ArrayData>> Keep(const TableFile& file, size_t block, const arrow::ArrayData& texts) {
    if (last_->refused) return std::shared_ptr<arrow::ArrayData>();
    ARROW_ASSIGN_OR_RAISE(const auto codes, last_->texts->Keep(block, texts, file.cache().get()));
    last_->refused = codes == nullptr;
    if (last_->refused) return std::shared_ptr<arrow::ArrayData>();
    return Widen(*codes);
  }

  // The numbers of planned rows. `kept` has for each source of the plan its texts as numbers, or null.
  arrow::Result<std::shared_ptr<arrow::ArrayData>> Gather(const RowPlan& plan, int column, const std::vector<const arrow::ArrayData*>& kept) {
    if (std::ranges::all_of(kept, [](const auto* numbers) { return numbers == nullptr; })) {
      ARROW_ASSIGN_OR_RAISE(const auto texts, GatherColumn(plan, column, type_, true));
      return Number(*texts);
    }
    const auto rows = static_cast<int64_t>(plan.rows.size());
    ARROW_ASSIGN_OR_RAISE(std::shared_ptr<arrow::Buffer> numbers, arrow::AllocateBuffer(rows * 4));
    const ColumnViews views(plan, static_cast<size_t>(column), Stride(*type_));
    auto* to = reinterpret_cast<int32_t*>(numbers->mutable_data());
    type_->id() == arrow::Type::STRING ? GatherNumbers<int32_t>(plan, views, kept, to) : GatherNumbers<int64_t>(plan, views, kept, to);
    auto out = arrow::ArrayData::Make(arrow::int32(), rows, {nullptr, std::move(numbers)}, 0);
    if (views.nulls()) {
      ARROW_ASSIGN_OR_RAISE(out->buffers[0], GatherBits(plan, views, [](const ColumnView& view) { return view.validity; }));
      out->null_count = rows - arrow::internal::CountSetBits(out->buffers[0]->data(), 0, rows);
    }
    return out;
  }

  // The column of a batch: `numbers` with their entries.
  arrow::Result<std::shared_ptr<arrow::ArrayData>> Finish(const arrow::ArrayData& numbers) {
    if (given_ == nullptr || given_->length != entries_.size()) {
      ARROW_ASSIGN_OR_RAISE(given_, entries_.ToArray(type_));
    }
    return WithEntries(numbers, given_);
  }

 private:
  static constexpr int32_t kEntries = 1 << 16;
  static constexpr uint64_t kEntriesBytes = 32 << 20;
  static constexpr size_t kFiles = 16;  // Whose numbers are remembered.

  struct Known {
    std::shared_ptr<FileTexts> texts;
    std::vector<int32_t> numbers;  // Of the file's entries, as far as they were met.
    bool alike = true;             // Whether each has the number that it has in the file.
    bool refused = false;          // Whether no more is kept of it: this scan does not ask again.
  };

  template <typename TableFile>
  Known* TextsOf(const TableFile& file, int column) {
    if (last_ != nullptr && last_file_ == &file) return last_;
    auto found = files_.find(&file);
    if (found == files_.end()) {
      if (*read_ == 0) *read_ = file.cache()->BeginRead();
      if (files_.size() >= kFiles) files_.clear();
      found = files_.emplace(&file, Known{file.KeptTexts(column, *read_), {}}).first;
    }
    last_file_ = &file;
    last_ = &found->second;
    return last_;
  }

  template <typename Offset>
  void GatherNumbers(const RowPlan& plan, const ColumnViews& views, const std::vector<const arrow::ArrayData*>& kept, int32_t* to) {
    constexpr size_t kAhead = 16;  // Rows of memtables lie anywhere: their offsets are asked for first, then their texts.
    const auto offsets_of = [&](size_t i) -> const Offset* {
      if (i >= plan.spans.size() || kept[plan.spans[i].source] != nullptr) return nullptr;
      return reinterpret_cast<const Offset*>(views[plan.spans[i].source].values) + plan.spans[i].row;
    };
    for (size_t i = 0; i < plan.spans.size(); ++i) {
      const Span& span = plan.spans[i];
      if (const Offset* later = offsets_of(i + 2 * kAhead)) __builtin_prefetch(later);
      if (const Offset* next = offsets_of(i + kAhead)) __builtin_prefetch(views[plan.spans[i + kAhead].source].data + *next);
      const Offset* offsets = offsets_of(i);
      if (offsets == nullptr) {
        std::memcpy(to, kept[span.source]->GetValues<int32_t>(1) + span.row, span.length * sizeof(int32_t));
        to += span.length;
        continue;
      }
      const ColumnView& view = views[span.source];
      for (uint32_t row = 0; row < span.length; ++row) {
        const bool null = view.validity != nullptr && !arrow::bit_util::GetBit(view.validity, view.offset + span.row + row);
        *to++ = null ? 0 : entries_.Number(view.data + offsets[row], static_cast<uint64_t>(offsets[row + 1] - offsets[row]));
      }
    }
  }

  template <typename Code>
  void Widen(const std::vector<Code>& codes, int32_t* to) const noexcept {
    const size_t rows = codes.size();
    const Code* from = codes.data();
    if (last_->alike) {
      for (size_t i = 0; i < rows; ++i) to[i] = from[i];
      return;
    }
    const int32_t* numbers = last_->numbers.data();
    for (size_t i = 0; i < rows; ++i) to[i] = numbers[from[i]];
  }

  arrow::Result<std::shared_ptr<arrow::ArrayData>> Widen(const TextCodes& codes) {
    std::vector<int32_t>& numbers = last_->numbers;
    const auto known = static_cast<int32_t>(numbers.size());
    if (known < codes.entries) {
      last_->texts->ReadEntries(known, codes.entries, [&](std::string_view text) {
        const int32_t number = entries_.Number(reinterpret_cast<const uint8_t*>(text.data()), text.size());
        last_->alike = last_->alike && number == static_cast<int32_t>(numbers.size());
        numbers.push_back(number);
      });
    }
    ARROW_ASSIGN_OR_RAISE(std::shared_ptr<arrow::Buffer> buffer, arrow::AllocateBuffer(codes.rows * 4));
    auto* to = reinterpret_cast<int32_t*>(buffer->mutable_data());
    codes.wide.empty() ? Widen(codes.narrow, to) : Widen(codes.wide, to);
    return arrow::ArrayData::Make(arrow::int32(), codes.rows, {codes.validity, std::move(buffer)}, codes.nulls);
  }

  const std::shared_ptr<arrow::DataType> type_;
  const std::shared_ptr<uint64_t> read_;
  TextEntries entries_;
  std::shared_ptr<arrow::ArrayData> given_;  // The entries as they were last given out.
  std::unordered_map<const void*, Known> files_;
  const void* last_file_ = nullptr;  // Of which was asked last,
  Known* last_ = nullptr;                  // and what is known of it.
};

// For each column of a scan; null: it comes as it is. None at all: all do.
using ScanTextsOf = std::vector<std::unique_ptr<ScanTexts>>;

}  // namespace marble
