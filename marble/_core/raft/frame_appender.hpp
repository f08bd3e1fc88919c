// The log's writer: encodes frames, writes them to the last segment and syncs them. Needs neither the GIL nor a thread of its own.
//
// `Write`, `WriteEach` and `WriteStates` may be called by any thread. Calls that arrive during a sync share the next one (group commit).
// The log (marble/logstore/log.py) takes the lock to change the segment and for records whose place in the order matters.
//
// Invariants:
// 1. A write is reported as done only after its sync.
// 2. After a failed write or sync nothing is written any more: a later sync may succeed although data is lost. A full disk is no
//    failure while `WaitForSpace` is on.
// 3. The preallocation rules of marble/logstore/preallocation.py.
#pragma once

#include <algorithm>
#include <atomic>
#include <cerrno>
#include <chrono>
#include <condition_variable>
#include <memory>
#include <mutex>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include "raft/frame.hpp"
#include "raft/frame_plan.hpp"
#include "raft/segment_file.hpp"

namespace marble {

// Entries [first, end) of `group` are in the frame at `offset` of `segment`, from `row` on.
struct WrittenFrame {
  uint32_t group;
  uint64_t first, end, first_term, last_term, segment, offset, length;
  int64_t row;
  size_t source;                  // The number of the caller's range that they came from.
  std::shared_ptr<Buffer> bytes;  // The whole frame. A RecordBatch of it would cost forty allocations, and is rarely needed.
};

inline Status RowsOfFrame(const std::shared_ptr<Buffer>& bytes, std::shared_ptr<RecordBatch>* rows) {
  ARROW_ASSIGN_OR_RAISE(const auto entries, OpenFrame(bytes));
  *rows = entries->Batch();
  return Status::OK();
}

// The end of the durable log, and the checksum of its last frame.
struct LogEnd {
  uint64_t segment = 0, offset = 0, chain = 0;
};

constexpr uint64_t kAheadMax = 1 << 20;

// How many zeros to write after `nbytes` of frames at `end` of a segment that has `room` preallocated bytes.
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
  // kFull: the write needs a new segment. kNoSpace: the disk is full, or another write has blocked for long, and the caller does not
  // wait. Nothing was written in either case.
  enum class Outcome { kWritten, kFull, kNoSpace };

  FrameAppender(uint64_t segment_bytes_max, int64_t frame_bytes_max) : segment_bytes_max_(segment_bytes_max), frame_bytes_max_(frame_bytes_max) {}

  // -- Any thread, without the lock ------------------------------------------------------------------------------------------------

  // The segment that is being written; 0 before the first one is opened.
  uint64_t segment() const { return segment_; }

  // Writes consecutive `runs` of one group, which replace its entries from their first index on, and returns when they are durable.
  // `waits`: whether to wait while the disk is full.
  Result<Outcome> Write(const std::vector<EntryRun>& runs, bool waits) {
    Request request{.ranges = RangesOf(runs), .waits = waits};
    Submit({&request, 1});
    return request.outcome;
  }
  // As `Write`, for the runs of several groups, which share a sync.
  std::vector<Result<Outcome>> WriteEach(const std::vector<std::vector<EntryRun>>& groups, bool waits) {
    std::vector<Request> requests;
    for (const auto& runs : groups) requests.push_back({.ranges = RangesOf(runs), .waits = waits});
    Submit(requests);
    std::vector<Result<Outcome>> outcomes;
    for (Request& each : requests) outcomes.push_back(std::move(each.outcome));
    return outcomes;
  }
  // As `Write`, for hard states. False: they need a new segment.
  Result<bool> WriteStates(std::vector<StateRow> states) {
    Request request{.states = std::move(states)};
    Submit({&request, 1});
    return request.outcome.Map([](Outcome outcome) { return outcome == Outcome::kWritten; });
  }

  // The frames of `Write` and `WriteEach` since the last call, in order.
  std::vector<WrittenFrame> TakeWritten() {
    const std::lock_guard lock(mutex_);
    return std::exchange(written_, {});
  }
  // Refuses all further writes. The first reason is kept.
  void Fail(const std::string& why, int error_number = 0) {
    const std::lock_guard lock(mutex_);
    if (!failure_.empty()) return;
    failure_ = why;
    error_number_ = error_number;
  }
  // Empty unless the log has failed.
  std::string failure() {
    const std::lock_guard lock(mutex_);
    return failure_;
  }
  // The errno of the failure; 0 if no file operation caused it.
  int error_number() {
    const std::lock_guard lock(mutex_);
    return error_number_;
  }
  // Whether writes wait from now on while the disk is full, instead of failing.
  void WaitForSpace(bool wait) {
    const std::lock_guard lock(mutex_);
    waits_for_space_ = wait;
    space_.notify_all();
  }
  bool lacks_space() {
    const std::lock_guard lock(mutex_);
    return lacks_space_;
  }
  // The number and total duration of group commits since the last call.
  std::pair<uint64_t, double> TakeSyncs() {
    const std::lock_guard lock(mutex_);
    return {std::exchange(syncs_, 0), std::exchange(sync_s_, 0)};
  }

  // Excludes all other writers. Another thread may unlock.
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

  // -- With the lock ---------------------------------------------------------------------------------------------------------------

  LogEnd end() const { return end_; }
  // Preallocated bytes after the end.
  uint64_t room() const { return file_size_ - end_.offset; }
  // Whether the segment has enough after its opening to be worth sealing.
  bool begun() const { return end_.offset > begun_at_; }

  // Continues the segment in `file` at `end`. Its opening has `opening` bytes.
  Status Open(std::unique_ptr<SegmentFile> file, const LogEnd& end, uint64_t opening) {
    file_ = std::move(file);
    end_ = end;
    segment_ = end.segment;
    begun_at_ = std::max<uint64_t>(opening, kMetadataBytesMax);
    const int64_t size = file_->Size();
    if (size < 0) return FileFailed("fstat", size);
    file_size_ = static_cast<uint64_t>(size);
    return Status::OK();
  }
  // Starts `segment` in `file`, whose old contents count as preallocated: writes and syncs the header and, if there is one, the base.
  Status Create(std::unique_ptr<SegmentFile> file, const std::string& format, uint64_t segment, uint64_t chain, const std::vector<StateRow>& base) {
    ARROW_RETURN_NOT_OK(Open(std::move(file), {segment, 0, chain}, 0));
    Frames frames{end_};
    ARROW_RETURN_NOT_OK(Checked(Add(&frames, [&](Seal* seal, auto* out) { return EncodeHeader(format, seal, out); })));
    if (!base.empty()) ARROW_RETURN_NOT_OK(Checked(Add(&frames, [&](Seal* seal, auto* out) { return EncodeFrame(base, {}, seal, out, nullptr); })));
    // No preallocation yet: the size of the first frames tells how much is worthwhile.
    ARROW_RETURN_NOT_OK(Persist(frames, ZerosBehind(0, room(), frames.end.offset, 0), true));
    begun_at_ = std::max(begun_at_, end_.offset);
    return Status::OK();
  }
  void Close() { file_.reset(); }

  // Writes `states` and then `ranges`, which may be of several groups, and syncs them. False: they need a new segment.
  Result<bool> WriteLocked(const std::vector<StateRow>& states, const std::vector<Entries>& ranges, std::vector<WrittenFrame>* written) {
    Request request{.states = states, .ranges = ranges};
    ARROW_RETURN_NOT_OK(Checked(WriteBatch({&request})));
    *written = std::move(request.written);
    return *request.outcome == Outcome::kWritten;
  }

 private:
  struct Request {
    std::vector<StateRow> states{};
    std::vector<Entries> ranges{};
    bool waits = true;
    // These two belong to the thread that writes the batch, until `done`.
    Result<Outcome> outcome = Outcome::kFull;
    std::vector<WrittenFrame> written{};
    bool done = false;  // Set under the mutex, after the sync: a waiter can wake up earlier.
  };
  // Encoded frames that follow `end_`, and where they end.
  struct Frames {
    LogEnd end;
    std::vector<std::shared_ptr<Buffer>> buffers{};
  };

  static constexpr auto kTurnLong = std::chrono::milliseconds(250);
  static constexpr size_t kPartsMax = 512;  // for one system call, which takes 1,024

  static std::vector<Entries> RangesOf(const std::vector<EntryRun>& runs) {
    std::vector<Entries> ranges;
    ranges.reserve(runs.size());
    for (const EntryRun& run : runs) ranges.push_back(*run.rows);
    return ranges;
  }

  // Returns when all of `mine`, which agree in `waits`, have an outcome. The first thread to get the lock writes for all that wait.
  void Submit(std::span<Request> mine) {
    const bool waits = mine.front().waits;
    std::unique_lock lock(mutex_);
    for (Request& each : mine) queue_.push_back(&each);
    const auto may_go_on = [&] { return mine.back().done || (!taken_ && locking_ == 0); };
    if (!waits && !AwaitTurn(&lock, may_go_on) && Withdraw(mine)) return;
    free_.wait(lock, may_go_on);
    if (mine.back().done) return;
    Take();
    // A request that does not wait for disk space must not share a write with one that does.
    const auto others = std::stable_partition(queue_.begin(), queue_.end(), [&](const Request* each) { return each->waits == waits; });
    const std::vector<Request*> batch(queue_.begin(), others);
    queue_.erase(queue_.begin(), others);
    lock.unlock();
    const uint64_t before = end_.offset;
    const Status status = Checked(WriteBatch(batch));
    lock.lock();
    if (end_.offset != before) {
      ++syncs_;
      sync_s_ += std::chrono::duration<double>(std::chrono::steady_clock::now() - taken_at_).count();
    }
    for (Request* each : batch) {
      if (!status.ok()) each->outcome = status;
      if (status.ok() && *each->outcome == Outcome::kWritten) Publish(&each->written);
      each->done = true;
    }
    taken_ = false;
    free_.notify_all();
  }

  // Under the mutex. The runs in one frame are consecutive, so each frame is reported once.
  void Publish(std::vector<WrittenFrame>* written) {
    for (WrittenFrame& range : *written) {
      if (range.row > 0) {
        written_.back().end = range.end;
        written_.back().last_term = range.last_term;
      } else {
        written_.push_back(std::move(range));
      }
    }
  }

  void Take() {
    taken_ = true;
    taken_at_ = std::chrono::steady_clock::now();
  }
  // False: the lock has been held for so long that its holder may be waiting for disk space.
  bool AwaitTurn(std::unique_lock<std::mutex>* lock, const auto& may_go_on) {
    while (!may_go_on()) {
      const auto now = std::chrono::steady_clock::now(), until = (taken_ ? taken_at_ : now) + kTurnLong;
      if (until <= now) return false;
      free_.wait_until(*lock, until);
    }
    return true;
  }
  // False: another thread is writing them already. It does not wait for disk space either.
  bool Withdraw(std::span<Request> mine) {
    if (std::ranges::find(queue_, &mine.front()) == queue_.end()) return false;
    for (Request& each : mine) {
      std::erase(queue_, &each);
      each.outcome = Outcome::kNoSpace;
    }
    return true;
  }

  // Writes the requests that fit this segment with one sync, and sets their outcomes. A segment takes at least one request.
  Status WriteBatch(const std::vector<Request*>& batch) {
    if (const std::string why = failure(); !why.empty()) return Status::IOError("the log has failed: ", why);
    if (end_.segment == 0) return Status::OK();  // kFull makes the log open its first segment.
    if (!file_) return Status::IOError("the log is closed");
    Frames frames{end_};
    std::vector<Request*> accepted;
    for (Request* request : batch) {
      const auto plans = PlanFrames(std::ssize(request->states), request->ranges, frame_bytes_max_);
      uint64_t end = frames.end.offset;
      for (const FramePlan& plan : plans) end += static_cast<uint64_t>(plan.bytes_max);
      if (frames.end.offset > begun_at_ && end > segment_bytes_max_) continue;
      ARROW_RETURN_NOT_OK(Encode(plans, request, &frames));
      accepted.push_back(request);
    }
    if (accepted.empty()) return Status::OK();
    const uint64_t zeros = ZerosBehind(end_.offset, room(), frames.end.offset - end_.offset, segment_bytes_max_);
    ARROW_ASSIGN_OR_RAISE(const bool written, Persist(frames, zeros, accepted.front()->waits));
    for (Request* request : accepted) request->outcome = written ? Outcome::kWritten : Outcome::kNoSpace;
    return Status::OK();
  }

  Status Encode(const std::vector<FramePlan>& plans, Request* request, Frames* frames) const {
    const std::vector<StateRow> no_states;
    for (const FramePlan& plan : plans) {
      const auto& states = &plan == &plans.front() ? request->states : no_states;
      const uint64_t offset = frames->end.offset;
      ARROW_RETURN_NOT_OK(Add(frames, [&](Seal* seal, auto* out) { return EncodeFrame(states, plan.ranges, seal, out, nullptr); }));
      int64_t row = std::ssize(states);
      size_t source = plan.first_source;
      for (const Entries& range : plan.ranges) {
        const uint64_t first = range.index[0], end = first + static_cast<uint64_t>(range.rows);
        request->written.push_back({range.group[0], first, end, range.term[0], range.term[range.rows - 1], end_.segment, offset,
                                    frames->end.offset - offset, row, source++, frames->buffers.back()});
        row += range.rows;
      }
    }
    return Status::OK();
  }

  // Adds the frame that `encode` makes, sealed for its place after `frames`.
  template <typename Encoder>
  Status Add(Frames* frames, Encoder encode) const {
    Seal seal{.segment = end_.segment, .position = frames->end.offset, .synced = end_.offset, .chain = frames->end.chain};
    ARROW_RETURN_NOT_OK(encode(&seal, &frames->buffers.emplace_back()));
    frames->end.offset += seal.length;
    frames->end.chain = seal.checksum;
    return Status::OK();
  }

  // Writes and syncs `frames`. False: the disk is full and the caller does not wait; nothing of them is left in the file.
  Result<bool> Persist(const Frames& frames, size_t zeros, bool waits) {
    ARROW_ASSIGN_OR_RAISE(const bool written, WriteAll(frames.buffers, zeros, waits));
    if (!written) return false;
    ARROW_RETURN_NOT_OK(Sync());
    end_ = frames.end;
    return true;
  }

  Result<bool> WriteAll(const std::vector<std::shared_ptr<Buffer>>& frames, size_t zeros, bool waits) {
    static uint8_t blank[kAheadMax];  // Never written, so it takes no memory.
    std::vector<iovec> parts;
    for (const auto& frame : frames) parts.push_back({const_cast<uint8_t*>(frame->data()), static_cast<size_t>(frame->size())});
    parts.push_back({blank, zeros});
    uint64_t at = end_.offset;
    // A short write may leave out some of the zeros.
    for (size_t next = 0; next < frames.size();) {
      const size_t count = frames.size() - next > kPartsMax ? kPartsMax : parts.size() - next;  // The zeros go with the last frame.
      const int64_t written = file_->Write(&parts[next], static_cast<int>(count), at);
      if (written == -EINTR) continue;
      if (written < 0) {
        const bool full = written == -ENOSPC || written == -EDQUOT;
        if (!full && written != -EFBIG) return FileFailed("write", written);
        // The error may come from the sync within the write, after the file has grown.
        file_size_ = std::max(file_size_, static_cast<uint64_t>(std::max<int64_t>(file_->Size(), 0)));
        // Preallocation is optional, so it is given up first.
        if (std::exchange(parts.back().iov_len, 0) > 0) continue;
        if (full && !waits && NoteFullDisk()) {
          ARROW_ASSIGN_OR_RAISE(const bool is_cut, CutBack());
          if (is_cut) return false;
        }
        if (full && StillWaits()) continue;
        return FileFailed("write", written);
      }
      at += static_cast<uint64_t>(written);
      file_size_ = std::max(file_size_, at);
      for (auto left = static_cast<size_t>(written); next < frames.size() && left > 0;) {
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

  // Truncates the file to the durable end, so that an abandoned write cannot appear after later, shorter frames.
  // False: this file system needs free space to truncate.
  Result<bool> CutBack() {
    if (room() == 0) return true;
    if (file_->Truncate(end_.offset) < 0) return false;
    file_size_ = end_.offset;
    ARROW_RETURN_NOT_OK(Sync());
    return true;
  }

  Status Sync() {
    const int64_t result = file_->Sync();
    return result < 0 ? FileFailed("sync", result) : Status::OK();
  }

  Status FileFailed(const std::string& call, int64_t result) {
    const int error = static_cast<int>(-result);
    const std::string why = call + ": " + file_->Describe(error);
    Fail(why, error);
    return Status::IOError(why);
  }
  // Any error ends the log.
  Status Checked(Status status) {
    if (!status.ok()) Fail(status.message());
    return status;
  }

  // Returns whether another writer may wait for disk space.
  bool NoteFullDisk() {
    const std::lock_guard lock(mutex_);
    lacks_space_ = waits_for_space_;
    return waits_for_space_;
  }

  // Pauses before the next attempt on a full disk. Returns whether to make one.
  bool StillWaits() {
    std::unique_lock lock(mutex_);
    lacks_space_ = waits_for_space_;
    space_.wait_for(lock, std::chrono::milliseconds(200), [&] { return !waits_for_space_; });
    return waits_for_space_;
  }

  const uint64_t segment_bytes_max_;
  const int64_t frame_bytes_max_;
  std::atomic<uint64_t> segment_ = 0;

  // Guarded by the lock (`taken_`), which is held during I/O.
  std::unique_ptr<SegmentFile> file_;
  LogEnd end_;
  uint64_t file_size_ = 0, begun_at_ = 0;

  // Guarded by the mutex, which is never held during I/O.
  std::mutex mutex_;
  std::condition_variable free_, space_;
  bool taken_ = false, waits_for_space_ = false, lacks_space_ = false;
  std::chrono::steady_clock::time_point taken_at_;
  int locking_ = 0;  // Callers of `Lock` go first: back-to-back writes would starve them.
  std::vector<Request*> queue_;
  std::vector<WrittenFrame> written_;
  std::string failure_;
  int error_number_ = 0;
  uint64_t syncs_ = 0;
  double sync_s_ = 0;
};

}  // namespace marble
