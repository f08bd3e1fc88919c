// Appends frames of entries to the last segment of a log, without Python's lock.
//
// The Python half of the log (marble/logstore/log.py) writes there, too: whoever writes holds the lock, and leaves behind where the
// segment ends. Entries that are written here are told by `TakeWritten`, in order.
// Invariants: those of marble/logstore/log.py and preallocation.py. Each `Write` is one frame, synced before it returns; those that come
// while another one is at the disk go there together.
#pragma once

#include <linux/magic.h>
#include <sys/stat.h>
#include <sys/uio.h>
#include <sys/vfs.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <cerrno>
#include <chrono>
#include <condition_variable>
#include <cstring>
#include <iterator>
#include <mutex>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include "raft/frame.hpp"
#include "raft/fast_path.hpp"

namespace marble {

struct WrittenFrame {
  uint32_t group;
  uint64_t first, end, segment, offset, length;
  std::shared_ptr<Buffer> bytes;  // Of most frames nobody asks for the rows, which are forty objects to make and to free.
};

inline Status RowsOfFrame(const std::shared_ptr<Buffer>& bytes, std::shared_ptr<RecordBatch>* rows) {
  ARROW_ASSIGN_OR_RAISE(const auto entries, OpenFrame(bytes));
  *rows = entries->Batch();
  return Status::OK();
}

// Where a segment ends, and the file that it is.
struct SegmentEnd {
  int descriptor = -1;
  uint64_t segment = 0, end = 0, chain = 0;
  uint64_t file_end = 0;  // the file may go on behind `end`
  uint64_t first_frame = 0;  // where the first frame of entries may begin
};

constexpr uint64_t kAheadMax = 1 << 20;

// How many zeros are to be written behind frames of `nbytes` at `end` of a segment that has `room`: see marble/logstore/preallocation.py.
inline uint64_t ZerosBehind(uint64_t end, uint64_t room, uint64_t nbytes, uint64_t segment_bytes_max) {
  constexpr uint64_t kTerminator = 64, kPage = 4096, kAheadMin = 16 << 10, kFramesAhead = 16;
  constexpr uint64_t kFrameMax = 128 << 10;  // Beyond this, writing everything twice costs more than the journal does.
  const uint64_t after = end + nbytes;
  // Up to the end of a page: the page that the next write begins in need not be read before it is written.
  const uint64_t terminator = kTerminator + (kPage - (after + kTerminator) % kPage) % kPage;
  if (nbytes + terminator <= room) return terminator;
  if (nbytes > kFrameMax || after >= segment_bytes_max) return 0;
  // The segment doubles at most, so that a log of a few entries is a small file.
  const uint64_t ahead = std::min({std::max(after, kAheadMin), std::clamp(kFramesAhead * nbytes, kAheadMax / 4, kAheadMax), segment_bytes_max - after});
  return ahead >= kTerminator ? ahead : 0;
}

class FrameAppender {
 public:
  explicit FrameAppender(uint64_t segment_bytes_max) : segment_bytes_max_(segment_bytes_max) {}

  // Held by whoever writes. It may be given back by another thread than took it.
  void Lock() {
    std::unique_lock lock(mutex_);
    ++locking_;
    free_.wait(lock, [&] { return !taken_; });
    --locking_;
    Take();
  }
  bool TryLock() {
    std::unique_lock lock(mutex_);
    if (taken_) return false;
    Take();
    return true;
  }
  void Unlock() {
    const std::lock_guard lock(mutex_);
    taken_ = false;
    free_.notify_all();
  }
  // While the lock is held.
  SegmentEnd end() const { return end_; }
  void set_end(const SegmentEnd& end) {
    if (end.descriptor != end_.descriptor || end.segment != end_.segment) syncs_writes_ = SyncsWrites(end.descriptor);
    end_ = end;
    segment_ = end.segment;
  }
  // The one that is written. Needs no lock.
  uint64_t segment() const { return segment_; }

  enum class Outcome { kWritten, kFull, kNoSpace };
  // Writes `runs`, which follow each other, and returns when they are durable. kFull: they need another segment; nothing was written.
  // kNoSpace: nothing either, the disk is full or keeps somebody else for long, and the caller is not one who `waits`.
  Result<Outcome> Write(const std::vector<EntryRun>& runs, bool waits) {
    Asked mine{&runs, waits};
    Write({&mine, 1});
    return mine.outcome;
  }
  // As `Write`, for the runs of several groups, which share a sync.
  std::vector<Result<Outcome>> WriteEach(const std::vector<std::vector<EntryRun>>& groups, bool waits) {
    std::vector<Asked> mine;
    for (const auto& runs : groups) mine.push_back({&runs, waits});
    Write(mine);
    std::vector<Result<Outcome>> outcomes;
    for (Asked& each : mine) outcomes.push_back(std::move(each.outcome));
    return outcomes;
  }
  // The same of hard states. False: they need another segment.
  Result<bool> WriteStates(std::vector<StateRow> states) {
    const std::vector<EntryRun> none;
    Asked mine{&none, true, std::move(states)};
    Write({&mine, 1});
    return mine.outcome.Map([](Outcome outcome) { return outcome == Outcome::kWritten; });
  }

  std::vector<WrittenFrame> TakeWritten() {
    const std::lock_guard lock(mutex_);
    return std::exchange(written_, {});
  }
  // Waits until `TakeWritten` has something to give, or nothing can be written any more; for `seconds` at most.
  void WaitForWritten(double seconds) {
    std::unique_lock lock(mutex_);
    arrived_.wait_for(lock, std::chrono::duration<double>(seconds), [&] { return !written_.empty() || !failure_.empty(); });
  }
  // Nothing is written from now on, and `failure` says why: the first reason stays.
  void Fail(const std::string& why) {
    const std::lock_guard lock(mutex_);
    if (failure_.empty()) failure_ = why;
    arrived_.notify_all();
  }
  // Why nothing can be written any more; empty if that is not so.
  std::string failure() {
    const std::lock_guard lock(mutex_);
    return failure_;
  }
  // Whether a write waits from now on while the disk is full, instead of failing; `lacks_space`: whether one does.
  void WaitForSpace(bool wait) {
    const std::lock_guard lock(mutex_);
    waits_for_space_ = wait;
    space_.notify_all();
  }
  bool lacks_space() {
    const std::lock_guard lock(mutex_);
    return lacks_space_;
  }
  // Syncs since the last call, and how long they took.
  std::pair<uint64_t, double> TakeSyncs() {
    const std::lock_guard lock(mutex_);
    return {std::exchange(syncs_, 0), std::exchange(sync_s_, 0)};
  }

 private:
  // A `Write` that waits for its turn, or for who has it.
  struct Asked {
    const std::vector<EntryRun>* runs;
    bool waits;
    std::vector<StateRow> states{};
    Result<Outcome> outcome = Outcome::kFull;  // Belongs to the thread that writes until `done`.
    bool done = false;                         // Set under the mutex, after the sync: who waits can wake earlier.
  };

  // Returns when all of `mine`, which are one's own and wait alike, have their outcomes.
  void Write(std::span<Asked> mine) {
    const bool waits = mine.front().waits;
    std::vector<Asked*> together;
    std::unique_lock lock(mutex_);
    for (Asked& each : mine) asked_.push_back(&each);
    const auto may_go_on = [&] { return mine.back().done || (!taken_ && locking_ == 0); };
    if (!waits && !AwaitTurn(&lock, may_go_on) && Withdraw(mine)) return;
    free_.wait(lock, may_go_on);
    if (mine.back().done) return;
    Take();
    // Who does not wait for space on the disk is not to wait with others.
    const auto others = std::stable_partition(asked_.begin(), asked_.end(), [&](const Asked* each) { return each->waits == waits; });
    together.assign(asked_.begin(), others);
    asked_.erase(asked_.begin(), others);
    lock.unlock();
    // After a failure the disk may have lost what it was given, and say that all is well.
    const Status status = failure().empty() ? WriteLocked(together, waits) : Status::IOError("the log has failed: ", failure());
    if (!status.ok()) Fail(status.message());
    lock.lock();
    for (Asked* each : together) {
      if (!status.ok()) each->outcome = status;
      each->done = true;
    }
    taken_ = false;
    free_.notify_all();
  }

  void Take() {
    taken_ = true;
    taken_at_ = std::chrono::steady_clock::now();
  }
  // False: somebody has had his turn for so long that he may be waiting for space.
  bool AwaitTurn(std::unique_lock<std::mutex>* lock, const auto& may_go_on) {
    while (!may_go_on()) {
      const auto now = std::chrono::steady_clock::now(), until = (taken_ ? taken_at_ : now) + kTurnLong;
      if (until <= now) return false;
      free_.wait_until(*lock, until);
    }
    return true;
  }
  // False: somebody is writing them, who does not wait for space either.
  bool Withdraw(std::span<Asked> mine) {
    if (std::ranges::find(asked_, &mine.front()) == asked_.end()) return false;
    for (Asked& each : mine) {
      std::erase(asked_, &each);
      each.outcome = Outcome::kNoSpace;
    }
    return true;
  }

  static constexpr auto kTurnLong = std::chrono::milliseconds(250);
  static constexpr size_t kPartsMax = 512;  // of one call; the system takes 1,024

  // Whether a write with RWF_DSYNC is known to be on the disk when it returns, as after fdatasync: that is quicker than two calls.
  static bool SyncsWrites(int descriptor) {
    constexpr long kXfs = 0x58465342;
    struct statfs found;
    return descriptor >= 0 && fstatfs(descriptor, &found) == 0 &&
           (found.f_type == EXT4_SUPER_MAGIC || found.f_type == kXfs || found.f_type == BTRFS_SUPER_MAGIC);
  }

  // Writes a frame for each of `together` that has room in this segment, and syncs them. All of them have their outcomes then, unless it fails.
  Status WriteLocked(const std::vector<Asked*>& together, bool waits) {
    if (end_.descriptor < 0) return Status::IOError("the log is closed");
    std::vector<std::shared_ptr<Buffer>> frames;
    std::vector<WrittenFrame> written;
    std::vector<Asked*> done;
    uint64_t at = end_.end, chain = end_.chain;
    for (Asked* asked : together) {
      std::vector<Entries> ranges;
      int64_t estimate = 2048 + 64 * std::ssize(asked->states);
      for (const EntryRun& run : *asked->runs) {
        ranges.push_back(*run.rows);
        estimate += run.bytes + 64 * run.rows->rows;
      }
      if (at > end_.first_frame && at + static_cast<uint64_t>(estimate) > segment_bytes_max_) {
        asked->outcome = Outcome::kFull;
        continue;
      }
      Seal seal;
      seal.segment = end_.segment;
      seal.position = at;
      seal.synced = end_.end;
      seal.chain = chain;
      ARROW_RETURN_NOT_OK(EncodeFrame(asked->states, ranges, &seal, &frames.emplace_back(), nullptr));
      if (!ranges.empty()) {
        const EntryRun& run = asked->runs->front();
        written.push_back({run.rows->group[0], run.first, asked->runs->back().end, end_.segment, at, seal.length, frames.back()});
      }
      done.push_back(asked);
      at += seal.length;
      chain = seal.checksum;
    }
    if (done.empty()) return Status::OK();
    const uint64_t zeros = ZerosBehind(end_.end, end_.file_end - end_.end, at - end_.end, segment_bytes_max_);
    const auto begun = std::chrono::steady_clock::now();
    ARROW_ASSIGN_OR_RAISE(const bool room, WriteAll(frames, zeros, waits));
    for (Asked* asked : done) asked->outcome = room ? Outcome::kWritten : Outcome::kNoSpace;
    if (!room) return Status::OK();
    if (!syncs_writes_ && fdatasync(end_.descriptor) != 0) return Status::IOError("fdatasync: ", std::strerror(errno));
    const std::chrono::duration<double> taken = std::chrono::steady_clock::now() - begun;
    end_.end = at;
    end_.chain = chain;
    const std::lock_guard lock(mutex_);
    std::move(written.begin(), written.end(), std::back_inserter(written_));
    arrived_.notify_all();
    ++syncs_;
    sync_s_ += taken.count();
    return Status::OK();
  }

  // False: there is no space, and nobody who waits for it.
  Result<bool> WriteAll(const std::vector<std::shared_ptr<Buffer>>& frames, size_t zeros, bool waits) {
    static uint8_t blank[kAheadMax];  // Never written, so it takes no memory.
    std::vector<iovec> parts;
    for (const auto& frame : frames) parts.push_back({const_cast<uint8_t*>(frame->data()), static_cast<size_t>(frame->size())});
    uint64_t at = end_.end;
    for (size_t next = 0; next < parts.size();) {
      const size_t last = std::min(parts.size(), next + kPartsMax);
      std::vector<iovec> now(parts.begin() + static_cast<int64_t>(next), parts.begin() + static_cast<int64_t>(last));
      if (zeros > 0 && last == parts.size()) now.push_back({blank, zeros});
      const int flags = syncs_writes_ ? RWF_DSYNC : 0;
      const ssize_t written = pwritev2(end_.descriptor, now.data(), static_cast<int>(now.size()), static_cast<off_t>(at), flags);
      if (written < 0) {
        if (errno == EINTR) continue;
        const int error = errno;
        // It may be the sync within the write that has failed: then the file has grown.
        if (struct stat file; fstat(end_.descriptor, &file) == 0 && std::cmp_greater(file.st_size, end_.file_end)) {
          end_.file_end = static_cast<uint64_t>(file.st_size);
        }
        // Room is a convenience: where the disk is full the segment grows by what it must.
        if (zeros > 0 && (error == ENOSPC || error == EDQUOT || error == EFBIG)) {
          zeros = 0;
          continue;
        }
        // What found no room is written once more, all of it.
        if (error == ENOSPC || error == EDQUOT) {
          if (!waits && NoteFullDisk()) {
            ARROW_ASSIGN_OR_RAISE(const bool is_cut, CutBack());
            if (is_cut) return false;
          }
          if (StillWaits()) continue;
        }
        return Status::IOError("pwritev2: ", std::strerror(error));
      }
      end_.file_end = std::max(end_.file_end, at + static_cast<uint64_t>(written));
      at += static_cast<uint64_t>(written);
      for (auto left = static_cast<size_t>(written); next < parts.size() && left > 0;) {
        const size_t taken = std::min(left, parts[next].iov_len);
        parts[next].iov_base = static_cast<uint8_t*>(parts[next].iov_base) + taken;
        parts[next].iov_len -= taken;
        left -= taken;
        if (parts[next].iov_len == 0) ++next;
      }
    }
    const std::lock_guard lock(mutex_);
    lacks_space_ = false;
    return true;
  }

  // Takes away the room, and what a write that is given up may have left there: the segment may end here, or go on with other frames.
  // False: this file system needs space for that, too.
  Result<bool> CutBack() {
    if (end_.file_end == end_.end) return true;
    if (ftruncate(end_.descriptor, static_cast<off_t>(end_.end)) != 0) return false;
    end_.file_end = end_.end;
    if (fdatasync(end_.descriptor) != 0) return Status::IOError("fdatasync: ", std::strerror(errno));
    return true;
  }

  // Whether somebody else may wait for space.
  bool NoteFullDisk() {
    const std::lock_guard lock(mutex_);
    lacks_space_ = waits_for_space_;
    return waits_for_space_;
  }

  // Waits until it is worth another look whether there is space. Returns whether there is to be one.
  bool StillWaits() {
    std::unique_lock lock(mutex_);
    lacks_space_ = waits_for_space_;
    space_.wait_for(lock, std::chrono::milliseconds(200), [&] { return !waits_for_space_; });
    return waits_for_space_;
  }

  const uint64_t segment_bytes_max_;
  std::mutex mutex_;
  std::condition_variable free_;
  std::condition_variable space_, arrived_;
  bool taken_ = false, waits_for_space_ = false, lacks_space_ = false;
  std::chrono::steady_clock::time_point taken_at_;
  int locking_ = 0;  // They come first: writes that follow each other leave no time to wake up in.
  std::vector<Asked*> asked_;
  SegmentEnd end_;
  std::atomic<uint64_t> segment_ = 0;
  bool syncs_writes_ = false;
  std::vector<WrittenFrame> written_;
  std::string failure_;
  uint64_t syncs_ = 0;
  double sync_s_ = 0;
};

}  // namespace marble
