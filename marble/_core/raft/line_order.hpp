// What a node decides about a line of writes (marble/_core/net/replication/write_lines.hpp): which of them it takes, in what order they are answered, and how it ends.
//
// A write goes *quickly*, into a log that is lent, or *slowly*, by Python, with the other slow ones of its message. Nothing more is read meanwhile.
// Thread safety: one thread reads writes and one answers. `Written`, `Tell` and `End` need the same lock.
// Invariants:
//  1. Once a write was refused, none after it is taken. No quick one passes a slow one.
//  2. A refusal is told behind the answers to all that was taken.
#pragma once

#include <atomic>
#include <cstdint>
#include <deque>
#include <optional>

#include "raft/part_writes.hpp"

namespace marble {

class LineOrder {
 public:
  // Of the next write.
  bool Takes() const { return !refuses_; }
  bool MayGoQuickly() const { return slow_ == 0; }
  // The next write is refused, and so all behind it.
  void Refuse() { refuses_ = true; }
  void WentQuickly() { ++quick_; }
  void GoesSlowly() { ++slow_; }

  // The first slow write that had no outcome has this one: its index, `kRefused` or `kUnknown`.
  void Written(uint64_t index) {
    // To refuse is to say that nothing after it was done, either.
    unknown_ |= index == kUnknown || (gap_ && index != kRefused);
    gap_ |= unknown_ || index == kRefused;
    if (gap_) {
      Refuse();
    } else {
      written_.push_back({index, quick_});
    }
    --slow_;
  }

  // Calls `tell` with the indexes that can be told now that the next quick writes, `quick`, are committed.
  template <typename Writes, typename Teller>
  void Tell(const Writes& quick, Teller tell) {
    const auto tell_slow = [&] {
      for (; !written_.empty() && written_.front().behind <= told_; written_.pop_front()) tell(written_.front().index);
    };
    tell_slow();
    for (const auto& write : quick) {
      tell(write.index);
      ++told_;
      tell_slow();
    }
  }
  bool owes_slow() const { return !written_.empty(); }

  // The line's last answer, if it has ended. `owes_quick`: such writes have no answer yet. `lost`: nobody will tell what became of them.
  std::optional<uint64_t> End(bool owes_quick, bool lost) const {
    if (lost || unknown_) return kUnknown;
    // `refuses_` first: then nothing more goes slowly.
    if (refuses_ && slow_ == 0 && !owes_quick && !owes_slow()) return kRefused;
    return std::nullopt;
  }

 private:
  // A write that was taken slowly, and how many were taken quickly before it.
  struct Slow {
    uint64_t index, behind;
  };
  std::deque<Slow> written_;
  uint64_t quick_ = 0, told_ = 0;
  std::atomic<uint64_t> slow_ = 0;  // without an outcome
  std::atomic<bool> refuses_ = false;
  bool gap_ = false;  // a slow write has no index
  bool unknown_ = false;
};

}  // namespace marble
