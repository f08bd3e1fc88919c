// What lies below a table's memtable: frozen memtables and sstables.
//
// Ownership: shares them. Thread safety: immutable once `Seal` has been called.
#pragma once

#include <algorithm>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "lsm/damage.hpp"
#include "lsm/lsm.hpp"

namespace marble {

// An sstable as the snapshot describes it. That is enough to drop it, even if it cannot be opened.
struct StoredFile {
  FilePtr file;
  arrow::Status corruption;  // why `file` is null
  std::string name;
  size_t run = 0;            // Files of one run ascend and do not overlap. Lower runs are newer.
  std::string first_key, last_key;
  int64_t rows = 0;  // without tombstones
  uint64_t last_index = 0;
  std::optional<int64_t> ttl_min, ttl_max;
  bool isolated = false;  // No other file overlaps it.
};

// A reader of `states` and `files`, both newest first. Fails if one of the files could not be opened.
inline arrow::Result<std::shared_ptr<const LsmReader>> OpenReader(LsmReader::States states, const std::vector<const StoredFile*>& files) {
  std::vector<std::vector<FilePtr>> runs;
  for (size_t i = 0; i < files.size(); ++i) {
    ARROW_RETURN_NOT_OK(files[i]->corruption);
    if (i == 0 || files[i]->run != files[i - 1]->run) runs.emplace_back();
    runs.back().push_back(files[i]->file);
  }
  std::shared_ptr<const LsmReader> reader;
  ARROW_RETURN_NOT_OK(LsmReader::Make(std::move(states), std::move(runs), &reader));
  return reader;
}

struct LowerLayers {
  LsmReader::States frozen;  // newest first
  std::vector<StoredFile> files;
  arrow::Result<std::shared_ptr<const LsmReader>> reader;  // of the files alone, if there are any
  uint64_t last_index = 0;                                 // No later entry wrote a row of the files.

  void Seal() {
    if (files.empty()) return;
    std::vector<StoredFile*> sorted;
    for (StoredFile& file : files) {
      sorted.push_back(&file);
      last_index = std::max(last_index, file.last_index);
    }
    reader = OpenReader({}, {sorted.begin(), sorted.end()});
    std::ranges::sort(sorted, {}, &StoredFile::first_key);
    const std::string* reached = nullptr;
    for (size_t i = 0; i < sorted.size(); ++i) {
      StoredFile& file = *sorted[i];
      file.isolated = (reached == nullptr || *reached < file.first_key) && (i + 1 == sorted.size() || file.last_key < sorted[i + 1]->first_key);
      if (reached == nullptr || *reached < file.last_key) reached = &file.last_key;
    }
  }
};

}  // namespace marble
