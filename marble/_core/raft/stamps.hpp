// The numbers under which the entries of sessions stand in a leader's log, since it was lent: whether another entry would take effect, or be a repeat, or
// find its session ended.
//
// `applied` is the highest number of the session among entries that were applied when it was looked at: by then all from before the lend were.
// Thread safety: none.
#pragma once

#include <algorithm>
#include <cstdint>
#include <unordered_map>

namespace marble {

class Stamps {
 public:
  // `is_new`: that was known when the entry came.
  void Note(uint64_t session, uint64_t sequence, bool is_new, uint64_t time_us) {
    time_us_ = std::max(time_us_, time_us);
    if (session == 0) return;
    Highest& highest = sessions_[session];
    highest.any = std::max(highest.any, sequence);
    if (!is_new) highest.doubtful = std::max(highest.doubtful, sequence);
  }

  // Of a session whose writes come in order: no entry has this number, or a later one.
  bool IsNext(uint64_t session, uint64_t sequence, uint64_t applied) const { return sequence > std::max(applied, Of(session).any); }

  // Of a session whose changes overtake each other, where the client says that this is a first attempt. That may come behind its own repeat, or so late that
  // the session has forgotten such numbers.
  bool IsFirst(uint64_t session, uint64_t sequence, uint64_t applied) const {
    const Highest highest = Of(session);
    return sequence > std::max(applied, highest.doubtful) && sequence + kLateMax > highest.any;
  }

  // Whether a session that was there when it was looked at, and was used at `used_us` or later, is there for an entry of `now_us`. Sessions end by the
  // highest time of any entry, to which clocks that were set back have yet to come.
  bool Lasts(uint64_t used_us, uint64_t now_us) const { return std::max(now_us, time_us_) < used_us + kIdleUs; }
  // The highest of any entry.
  uint64_t time_us() const { return time_us_; }

 private:
  // Far below the hour after which a session that is not used ends.
  static constexpr uint64_t kIdleUs = 600'000'000;
  // Far below the answers that a session keeps (marble/model/sessions.py).
  static constexpr uint64_t kLateMax = 2048;

  struct Highest {
    uint64_t any = 0;
    uint64_t doubtful = 0;  // of what may have been a repeat
  };
  Highest Of(uint64_t session) const {
    const auto found = sessions_.find(session);
    return found == sessions_.end() ? Highest{} : found->second;
  }

  std::unordered_map<uint64_t, Highest> sessions_;
  uint64_t time_us_ = 0;
};

}  // namespace marble
