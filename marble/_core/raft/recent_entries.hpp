// What a leader has committed lately, for who follows tables: they get it from here, as it stands in the log, while the rest of the node is still at it.
//
// Ownership: shares the entries' memory. Thread safety: none, as fast_path.hpp.
// Invariants:
//  1. `After` gives all that was committed about the tables behind an entry, in the order of the log, up to the index that it names; or it says that
//     this is not known here.
//  2. An entry is given only if it is certain to take effect, whoever applies it.
#pragma once

#include <algorithm>
#include <cstdint>
#include <deque>
#include <memory>
#include <string_view>
#include <utility>
#include <vector>

#include "lsm/bloom.hpp"
#include "apply/change_parts.hpp"
#include "raft/entry_batch.hpp"

namespace marble {

class RecentEntries {
 public:
  static constexpr uint32_t kAnyTable = UINT32_MAX;
  static constexpr int64_t kBytesMax = 1 << 20;  // more is read from the log

  // A drop names its table, so who follows one also follows this. Names that share it only wake each other's followers.
  static uint32_t IdOfName(std::string_view name) { return static_cast<uint32_t>(HashKey(name)) | uint32_t{1} << 31; }

  // Somebody follows, and all up to entry `commit` is committed.
  void Begin(uint64_t commit) {
    if (!kept_) Skip(commit);
    kept_ = true;
  }
  // Nobody does any more.
  void End() {
    Skip(floor_);
    kept_ = false;
  }
  bool kept() const { return kept_; }
  uint64_t last() const { return last_; }

  // Entries up to `index` were committed that are not to be had here.
  void Skip(uint64_t index) {
    changes_.clear();
    bytes_ = 0;
    floor_ = last_ = index;
  }
  // The entries of `rows` from `first` to `last` are committed. `uncertain`: the indexes of those that may come to nothing, in order. Returns which
  // tables they may concern.
  std::vector<uint32_t> Add(const EntriesRef& rows, uint64_t first, uint64_t last, const std::deque<uint64_t>& uncertain) {
    std::vector<uint32_t> touched;
    const OwnedEntries& entries = *rows;
    if (first != last_ + 1) {
      Skip(last);
      return {kAnyTable};
    }
    last_ = last;
    int64_t bytes = entries.payload_bytes();  // All stay for as long as one does.
    for (uint64_t index = first; index <= last; ++index) {
      const auto row = static_cast<int64_t>(index - entries.index[0]);
      const uint8_t kind = entries.kind[row];
      const bool certain = (kind == kWrite || kind == kDelete || kind == kTransaction) &&
                           !std::binary_search(uncertain.begin(), uncertain.end(), index);
      for (const uint32_t table : TablesOf(entries, row)) {
        changes_.push_back({index, table, certain && table != kAnyTable ? rows : nullptr, row, bytes});
        bytes_ += std::exchange(bytes, 0);
        if (std::find(touched.begin(), touched.end(), table) == touched.end()) touched.push_back(table);
      }
    }
    for (; bytes_ > kBytesMax || changes_.size() > kChangesMax; changes_.pop_front()) {
      bytes_ -= changes_.front().bytes;
      floor_ = changes_.front().index;
    }
    return touched;
  }

  struct Found {
    bool known = false;  // else somebody else is to be asked
    uint64_t index = 0;  // up to here nothing else concerns the tables
    EntriesRef entries;  // null: there is nothing
  };
  // What is committed behind entry `since` and concerns one of `tables`.
  Result<Found> After(uint64_t since, const std::vector<uint32_t>& tables) const {
    if (!kept_ || since < floor_) return Found{};
    std::vector<Entries> parts;
    uint64_t given = since;
    const auto begin = std::partition_point(changes_.begin(), changes_.end(), [since](const Change& each) { return each.index <= since; });
    for (auto change = begin; change != changes_.end(); ++change) {
      const bool concerns = change->table == kAnyTable || std::find(tables.begin(), tables.end(), change->table) != tables.end();
      if (!concerns || change->index == given) continue;
      if (change->entries == nullptr) {
        if (parts.empty()) return Found{};
        ARROW_ASSIGN_OR_RAISE(auto entries, JoinEntries(parts));
        return Found{true, change->index - 1, std::move(entries)};
      }
      given = change->index;
      parts.push_back(change->entries->Slice(change->row, 1));
    }
    Found found{true, std::max(since, last_), nullptr};
    if (!parts.empty()) {
      ARROW_ASSIGN_OR_RAISE(found.entries, JoinEntries(parts));
    }
    return found;
  }

 private:
  static constexpr size_t kChangesMax = 8192;

  // What an entry does to a table.
  struct Change {
    uint64_t index;
    uint32_t table;
    EntriesRef entries;  // null: it is not certain to take effect
    int64_t row, bytes;
  };

  static uint32_t Dropped(const std::shared_ptr<Buffer>& payload) {
    DirectReader reader(payload);
    DirectTexts names;
    return reader.Open() && reader.rows() == 1 && reader.TakeTexts(1, &names) && reader.at_end() ? IdOfName(names[0]) : kAnyTable;
  }
  // Whose rows or columns an entry may change.
  static std::vector<uint32_t> TablesOf(const OwnedEntries& entries, int64_t row) {
    switch (entries.kind[row]) {
      case kNoop:
      case kCommand:
      case kMembership:
      case kOpenSession:
      case kCloseSession:
      case kLease:
      case kCreateTable:
      case kCreatePartitioned:
      case kMovePartitions:
      case kPreferPartitions:
      case kPartitionLoads:
      case kCreateRanged:
      case kCreateKeeping:
      case kCreateTogether:
      case kSplitRange:
      case kIndexTable:
        return {};
      case kWrite:
      case kDelete:
      case kDeleteRange:
      case kAlterTable:
      case kAlterPartitioned:
      case kAlterToFloats:
      case kAlterJointly:
      case kSetSpan:
      case kFillSpan:
        return {entries.table[row]};
      case kDropTable:
        return {Dropped(entries.Payload(row))};
      default:
        break;
    }
    const uint8_t kind = entries.kind[row];
    if (kind != kTransaction && kind != kConditional && kind != kAdjustment && kind != kJoint) return {kAnyTable};
    const auto payload = entries.Payload(row);
    PartColumns parts;
    if (!parts.Read(payload, kind != kTransaction)) return {kAnyTable};
    std::vector<uint32_t> tables;
    for (size_t part = 0; part < parts.kinds.size(); ++part) {
      const bool changes = parts.kinds[part] < kAbsent || parts.kinds[part] == kAdd;
      if (changes && std::ranges::count(tables, parts.tables[part]) == 0) tables.push_back(parts.tables[part]);
    }
    return tables;
  }

  bool kept_ = false;
  uint64_t floor_ = 0, last_ = 0;  // what is known: the entries behind the one, up to the other
  int64_t bytes_ = 0;
  std::deque<Change> changes_;
};

}  // namespace marble
