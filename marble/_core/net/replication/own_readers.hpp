// Threads of a node's process that have their reads of one group confirmed: one asks for all who are in line.
//
// Thread safety: all of it.
// Invariant: a read is confirmed by a question that is asked after it has come.
#pragma once

#include <algorithm>
#include <atomic>
#include <chrono>
#include <memory>
#include <vector>

#include "net/replication/group_turns.hpp"
#include "net/replication/waiting_line.hpp"

namespace marble {

struct OwnRead {
  static constexpr uint64_t kOpen = UINT64_MAX;
  std::shared_ptr<std::atomic<uint64_t>> index;  // of all who were in line together
};

class OwnReaders : public WaitingLine<OwnRead> {
 public:
  // As `GroupTurns::Confirm`. All calls have the same group. `Leave` follows.
  uint64_t Confirm(Place* me, Replicator* group, uint32_t patience_ms) {
    const auto came = std::chrono::steady_clock::now();
    bool takes = false;
    const auto asleep = Join(me, patience_ms / 1000.0, [&](const std::vector<Place*>& line) {
      const auto index = std::make_shared<std::atomic<uint64_t>>(OwnRead::kOpen);
      for (Place* each : line) each->index = index;
      takes = true;
    });
    if (const uint64_t index = *me->index; index != OwnRead::kOpen) {
      if (index != 0) group->CountRead({.came = came});
      return index;
    }
    me->StandAside();
    const int64_t left_ms = patience_ms - std::chrono::floor<std::chrono::milliseconds>(std::chrono::steady_clock::now() - came).count();
    const uint64_t index = left_ms > 0 ? GroupTurns::Confirm({group}, static_cast<uint32_t>(left_ms))[0] : 0;
    if (!takes) return index;  // He woke before who had taken him had an answer.
    *me->index = index;
    Caller::Tell(asleep);
    return index;
  }
};

}  // namespace marble
