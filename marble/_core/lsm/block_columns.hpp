// Reading columns of a whole block, and nothing else of it: what a scan needs where no other source has keys among the block's.
//
// Ownership: what is read shares the file's buffer. Thread safety: any thread; what was checked is remembered for all.
// Invariants:
//   1. A column is handed out only after the checksums of its parts were found right and it passed full validation. Of columns
//      that nobody asks for, and of keys, nothing is said.
#pragma once

#include "lsm/block_front.hpp"
#include "lsm/scan_texts.hpp"
#include "lsm/sstable.hpp"

#include <arrow/array/data.h>
#include <arrow/array/validate.h>
#include <arrow/buffer.h>

#include <cstdint>
#include <memory>
#include <utility>
#include <vector>

namespace marble {

using ColumnData = std::vector<std::shared_ptr<arrow::ArrayData>>;

class BlockColumns {
 public:
  // Sets `out` to these columns, by position in the table's schema, of block `i`, which has no tombstones. Where `texts` has something
  // for a column, its texts are numbers by that.
  static arrow::Status Read(const TableFile& file, size_t i, const std::vector<int>& columns, const ScanTextsOf& texts, ColumnData* out) {
    if (texts.empty()) return Read(file, i, columns, out);
    std::vector<int> others;
    ColumnData numbers(columns.size());
    for (size_t at = 0; at < columns.size(); ++at) {
      if (texts[at] != nullptr) {
        ARROW_ASSIGN_OR_RAISE(numbers[at], texts[at]->FindKept(file, i, columns[at]));
      }
      if (numbers[at] == nullptr) others.push_back(columns[at]);
    }
    ColumnData read;
    if (!others.empty()) ARROW_RETURN_NOT_OK(Read(file, i, others, &read));
    size_t next = 0;
    for (size_t at = 0; at < columns.size(); ++at) {
      if (numbers[at] != nullptr) continue;
      numbers[at] = std::move(read[next++]);
      if (texts[at] == nullptr) continue;
      ARROW_ASSIGN_OR_RAISE(auto kept, texts[at]->Keep(file, i, *numbers[at]));
      if (kept == nullptr) {
        ARROW_ASSIGN_OR_RAISE(kept, texts[at]->Number(*numbers[at]));
      }
      numbers[at] = std::move(kept);
    }
    *out = std::move(numbers);
    return arrow::Status::OK();
  }

  // Sets `out` to the numbers of texts of a block that was read as a whole; null where they are not kept.
  static arrow::Status KeepTexts(const TableFile& file, size_t i, const Block& block, const std::vector<int>& columns,
                                 const ScanTextsOf& texts, ColumnData* out) {
    out->assign(columns.size(), nullptr);
    for (size_t at = 0; at < columns.size(); ++at) {
      if (texts[at] == nullptr) continue;
      ARROW_ASSIGN_OR_RAISE((*out)[at], texts[at]->FindKept(file, i, columns[at]));
      if ((*out)[at] != nullptr) continue;
      ARROW_ASSIGN_OR_RAISE((*out)[at], texts[at]->Keep(file, i, *block.source.columns[static_cast<size_t>(columns[at])]));
    }
    return arrow::Status::OK();
  }

  // The same, all as they are.
  static arrow::Status Read(const TableFile& file, size_t i, const std::vector<int>& columns, ColumnData* out) {
    out->clear();
    std::shared_ptr<const Block> block = file.HasParts(i) ? file.Cached(i) : nullptr;
    if (block == nullptr && file.HasParts(i)) return ReadParts(file, i, columns, out);
    if (block == nullptr) {
      ARROW_ASSIGN_OR_RAISE(block, file.Load(i));
    }
    for (const int column : columns) out->push_back(block->source.columns[static_cast<size_t>(column)]);
    return arrow::Status::OK();
  }

 private:
  static arrow::Status ReadParts(const TableFile& file, size_t i, const std::vector<int>& columns, ColumnData* out) {
    if (columns.empty()) return arrow::Status::OK();
    ARROW_ASSIGN_OR_RAISE(const ColumnPlace* places, BlockFront::Places(file, i));
    for (const int column : columns) {
      const auto number = static_cast<size_t>(column);
      const FlatColumn& how = file.flat_columns()[number];
      const ColumnPlace& place = places[number];
      const int64_t rows = file.entry(i).rows;
      const bool known = file.parts()[i].IsSound(number);
      const auto buffer = [&](uint64_t at, uint64_t bytes) -> arrow::Result<std::shared_ptr<arrow::Buffer>> {
        if (!known) ARROW_RETURN_NOT_OK(file.CheckParts(i, at, bytes));
        return arrow::SliceBuffer(file.buffer(), static_cast<int64_t>(file.entry(i).offset + at),
                                  static_cast<int64_t>(bytes));
      };
      std::vector<std::shared_ptr<arrow::Buffer>> buffers(how.buffers);
      if (place.validity != 0) {
        ARROW_ASSIGN_OR_RAISE(buffers[0], buffer(place.validity, (static_cast<uint64_t>(rows) + 7) / 8));
      }
      ARROW_ASSIGN_OR_RAISE(buffers[1], buffer(place.values, how.BytesFor(static_cast<uint64_t>(rows))));
      if (how.buffers == 3) {
        ARROW_ASSIGN_OR_RAISE(buffers[2], buffer(place.data, place.data_bytes));
      }
      const int64_t nulls = place.validity == 0 ? 0 : arrow::kUnknownNullCount;
      auto data = arrow::ArrayData::Make(file.layout()->schema->field(column)->type(), rows, std::move(buffers), nulls);
      if (!known) {
        const auto status = arrow::internal::ValidateArrayFull(*data);
        if (!status.ok()) {
          return Damaged(file.name(), file.entry(i).offset, "block ", i, " cannot be read: ", status.message());
        }
        file.parts()[i].SetSound(number);
      }
      out->push_back(std::move(data));
    }
    return arrow::Status::OK();
  }
};

}  // namespace marble
