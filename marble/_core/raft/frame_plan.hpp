// Distributes the rows of one write over frames of bounded size.
//
// Invariants:
// 1. Rows keep their order, and all state rows are in the first frame. A crash keeps a prefix of the frames, so it never keeps a
//    snapshot's commit index without the snapshot's position.
// 2. A write that fits one frame is one frame, and a range that fits one frame is not split. A crash keeps all of a frame or nothing.
#pragma once

#include <cstdint>
#include <span>
#include <vector>

#include "raft/frame.hpp"

namespace marble {

struct FramePlan {
  std::vector<Entries> ranges{};
  size_t first_source = 0;  // `ranges` are slices of consecutive input ranges, from this one on.
  int64_t bytes_max = kFrameOverheadBytesMax;
};

// Returns at least one plan. An entry that is too large for any frame gets a frame of its own.
inline std::vector<FramePlan> PlanFrames(int64_t state_rows, std::span<const Entries> ranges, int64_t frame_bytes_max) {
  std::vector<FramePlan> plans(1);
  plans.back().bytes_max += kFrameRowBytesMax * state_rows;
  for (size_t source = 0; source < ranges.size(); ++source) {
    const Entries& range = ranges[source];
    const auto bytes = [&](int64_t row, int64_t end) { return range.offsets[end] - range.offsets[row] + kFrameRowBytesMax * (end - row); };
    const bool splits = kFrameOverheadBytesMax + bytes(0, range.rows) > frame_bytes_max;
    for (int64_t row = 0, end = 0; row < range.rows; row = end) {
      end = splits ? row + 1 : range.rows;
      const int64_t used = plans.back().bytes_max;
      if (used > kFrameOverheadBytesMax && used + bytes(row, end) > frame_bytes_max) plans.push_back({.first_source = source});
      FramePlan& plan = plans.back();
      while (end < range.rows && plan.bytes_max + bytes(row, end + 1) <= frame_bytes_max) ++end;
      plan.ranges.push_back(range.Slice(row, end - row));
      plan.bytes_max += bytes(row, end);
    }
  }
  return plans;
}

}  // namespace marble
