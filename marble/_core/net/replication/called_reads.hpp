// What one client's stream of calls reads: rows by their keys, small scans, and the definitions of tables.
//
// The group's leader asks the others whether they still follow it (`Replicator::Ask`), and the rows come from the table as it was published last. Python
// is asked for that table when it may lack something that the read depends on. A local read asks nobody, and any replica answers it.
//
// Ownership: tables are kept for `kKept`, or old files and memtables would stay for as long as the client is connected.
// Thread safety: `Take` and `Ask` belong to the thread that reads the stream, `Answer` to the one that answers; the bell is rung for that.
// Invariant: unless it is local, a read finds all that was committed when it came, and is answered only if its leader was confirmed after that.
#pragma once

#include <algorithm>
#include <chrono>
#include <condition_variable>
#include <deque>
#include <map>
#include <memory>
#include <mutex>
#include <numeric>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "net/calls.hpp"
#include "net/replication/group_turns.hpp"
#include "rows/key_decode.hpp"
#include "rows/plain_table.hpp"
#include "lsm/small_scan.hpp"

namespace marble {

// A table as it was after entry `index`; without a reader Python reads it.
struct PresentTable {
  bool known = false;  // false: it is not to be read here
  uint64_t index = 0;
  std::shared_ptr<const LsmReader> reader;
  KeyRange keys;        // for which it answers
  int ttl_column = -1;  // below 0: no rows expire
  int64_t expired_until = 0;

  bool Answers(const std::vector<std::string>& wanted) const { return std::ranges::all_of(wanted, [this](const auto& key) { return keys.Has(key); }); }
  bool Answers(const ScanOptions& scan) const {
    if (ttl_column >= 0 && std::ranges::count(scan.columns, ttl_column) == 0) return false;
    return keys.Covers({scan.lower, scan.has_upper ? std::optional(scan.upper) : std::nullopt});
  }
  // Of `rows` that it `Answers` with.
  bool HasExpired(const RecordBatch& rows) const {
    if (ttl_column < 0) return false;
    const auto times = rows.GetColumnByName(reader->layout()->schema->field(ttl_column)->name())->data();
    for (int64_t row = 0; row < rows.num_rows(); ++row) {
      if (Expiry::IsUpTo(*times, row, expired_until)) return true;
    }
    return false;
  }
};

struct ReadAnswer {
  uint32_t outcome = kElsewhere;
  uint64_t index = 0;
  std::shared_ptr<Buffer> payload;
};
// Larger answers would hold up all other calls of their client.
constexpr int64_t kAnswerBytesMax = 16 << 20;

// `rows`: null if they are too many, or held.
inline ReadAnswer AnswerWith(uint64_t index, const std::shared_ptr<RecordBatch>& rows) {
  if (rows == nullptr || (rows->num_rows() > 1 && BytesOfBuffers(*rows) > kAnswerBytesMax)) return {kTooMany, index, nullptr};
  auto payload = EncodePayload(*rows);
  return payload.ok() ? ReadAnswer{kDone, index, *std::move(payload)} : ReadAnswer{};
}

// Python's part; each takes its lock. `index`: of the entry that must have been applied.
struct ReadCallbacks {
  void* self;
  // Null: calls about this table are not answered here. Table 0 stands for the definitions of all.
  Replicator* (*open)(void* self, uint32_t group, uint32_t table);
  PresentTable (*present)(void* self, uint32_t group, uint32_t table, uint64_t index);
  // What kernels cannot answer.
  ReadAnswer (*read)(void* self, const Call& call, const Buffer& payload, uint64_t index);
};

class CalledReads {
 public:
  static constexpr auto kKept = std::chrono::seconds(1);

  CalledReads(ReadCallbacks callbacks, Bell* bell) : callbacks_(callbacks), bell_(bell) {}

  // False: it is to be asked for elsewhere. `Ask` follows.
  bool Take(const Call& call, std::shared_ptr<Buffer> payload) {
    if ((call.kind == kDefinition) != (call.table == 0)) return false;
    Open open{call, std::move(payload), GroupOf(call), {}};
    if (open.group == nullptr) return false;
    if (call.local) {
      open.read.index = open.group->answered();
    } else if (!open.group->BeginRead(bell_, &open.read)) {
      return false;
    } else if (std::ranges::find(unasked_, open.group) == unasked_.end()) {
      unasked_.push_back(open.group);
    }
    std::unique_lock lock(mutex_);
    if (open_.size() >= kOpenMax) {
      // Those that are open may all be of this message, for which nobody has asked yet.
      lock.unlock();
      Ask();
      lock.lock();
      room_.wait(lock, [&] { return open_.size() < kOpenMax || ended_; });
    }
    // What asks nobody is confirmed already, and others may have asked for it since it began.
    if (call.local || open.group->StateOf(open.read) != State::kWaits) bell_->Ring();
    open_.push_back(std::move(open));
    return true;
  }
  void Ask() { GroupTurns::Ask(std::exchange(unasked_, {})); }

  // Has `tell` called with the answer and the payload of each read that waits for nobody any more. Returns whether others do.
  template <typename Tell>
  bool Answer(Tell tell) {
    if (const auto now = Clock::now(); now >= kept_until_) {
      tables_.clear();
      kept_until_ = now + kKept;
    }
    for (const Open& each : TakeReady()) {
      ReadAnswer answer = each.payload == nullptr ? ReadAnswer{} : Read(each);
      tell(CallAnswer{each.call.number, answer.index, answer.outcome, 0, 0}, std::move(answer.payload));
    }
    const std::lock_guard lock(mutex_);
    return !open_.empty();
  }
  // Nothing is answered any more.
  void End() {
    const std::lock_guard lock(mutex_);
    ended_ = true;
    room_.notify_all();
  }
  // Nor taken: the bell is rung no more.
  void Leave() {
    for (const auto& [place, group] : groups_) group->EndReads(bell_);
  }

 private:
  using Clock = std::chrono::steady_clock;
  using State = Replicator::ReadState;
  using Place = std::pair<uint32_t, uint32_t>;  // group and table
  static constexpr size_t kOpenMax = 1024;
  static constexpr auto kUnconfirmedMax = std::chrono::seconds(1);  // Then the core is asked, whose reads have a deadline of their own.

  struct Open {
    Call call;
    std::shared_ptr<Buffer> payload;  // null: nobody has confirmed it, nor will
    Replicator* group;
    Replicator::Read read;
  };

  // A refusal is not kept: the table may be on its way here.
  Replicator* GroupOf(const Call& call) {
    const auto found = groups_.find({call.group, call.table});
    if (found != groups_.end()) return found->second;
    Replicator* group = callbacks_.open(callbacks_.self, call.group, call.table);
    if (group != nullptr) groups_[{call.group, call.table}] = group;
    return group;
  }

  std::vector<Open> TakeReady() {
    std::vector<Open> ready;
    const std::lock_guard lock(mutex_);
    const auto late = Clock::now() - kUnconfirmedMax;
    for (auto each = open_.begin(); each != open_.end();) {
      if (!each->call.local) {
        if (each->read.came < late) each->group->GiveUp(each->read);
        const State state = each->group->StateOf(each->read);
        if (state == State::kWaits) {
          ++each;
          continue;
        }
        if (state == State::kLost) {
          each->payload = nullptr;
        } else {
          each->group->CountRead(each->read);
        }
      }
      ready.push_back(std::move(*each));
      each = open_.erase(each);
    }
    if (!ready.empty()) room_.notify_all();
    return ready;
  }

  // What goes wrong here is told by the other way.
  ReadAnswer Read(const Open& open) {
    const auto& [call, payload, group, read] = open;
    if (call.kind == kDefinition) return callbacks_.read(callbacks_.self, call, *payload, group->LastWrite(read.index, {}));
    if (call.kind == kIndexScan) return callbacks_.read(callbacks_.self, call, *payload, read.index);
    std::vector<std::string> keys;
    ScanOptions scan;
    if (call.kind == kGet ? !ReadKeys(*payload, &keys).ok() : !ReadScan(*payload, &scan)) return {};
    PresentTable& table = tables_[{call.group, call.table}];
    uint64_t needed = read.index;
    // Any entry moves the time on, by which rows expire.
    if (table.index < needed && table.ttl_column < 0) {
      needed = group->LastWrite(needed, call.kind == kGet ? LastWrites::OfLookUp(call.table, keys) : LastWrites::OfScan(call.table));
    }
    // Nothing tells a local read that its replica has applied more.
    if (!table.known || table.index < needed || call.local) table = callbacks_.present(callbacks_.self, call.group, call.table, needed);
    if (!table.known) return {};
    const bool is_late = table.ttl_column >= 0 && table.index < read.index;
    if (table.reader != nullptr && !is_late && (call.kind == kGet ? table.Answers(keys) : table.Answers(scan))) {
      std::shared_ptr<RecordBatch> rows;
      if (!(call.kind == kGet ? LookUp(*table.reader, keys, &rows) : ScanSmall(*table.reader, std::move(scan), &rows)).ok()) return {};
      if (rows == nullptr || !table.HasExpired(*rows)) return AnswerWith(std::max(table.index, read.index), rows);
    }
    return callbacks_.read(callbacks_.self, call, *payload, read.index);
  }

  // One row for each of these keys; where there is none, all columns are null.
  static Status LookUp(const LsmReader& reader, const std::vector<std::string>& encoded, std::shared_ptr<RecordBatch>* out) {
    std::shared_ptr<RecordBatch> keys, rows;
    std::shared_ptr<arrow::Array> found;
    const Layout& layout = *reader.layout();
    ARROW_RETURN_NOT_OK(KeyDecoder::DecodeBatch(*layout.codec, encoded, &keys));
    std::vector<int> columns(static_cast<size_t>(layout.schema->num_fields()));
    std::iota(columns.begin(), columns.end(), 0);
    ARROW_RETURN_NOT_OK(reader.GetMany(*keys, columns, &rows, &found));
    auto arrays = rows->column_data();
    for (const int column : layout.key) {
      auto key = arrays[static_cast<size_t>(column)]->Copy();
      key->buffers[0] = found->data()->buffers[1];
      key->null_count = arrow::kUnknownNullCount;
      arrays[static_cast<size_t>(column)] = std::move(key);
    }
    *out = RecordBatch::Make(rows->schema(), rows->num_rows(), std::move(arrays));
    return Status::OK();
  }

  const ReadCallbacks callbacks_;
  Bell* const bell_;
  std::map<Place, Replicator*> groups_;  // this and the next are the reader's
  std::vector<Replicator*> unasked_;
  std::map<Place, PresentTable> tables_;  // this and the next are the answering thread's
  Clock::time_point kept_until_;
  std::mutex mutex_;  // taken before a group's, never after it
  std::condition_variable room_;
  std::deque<Open> open_;
  bool ended_ = false;
};

}  // namespace marble
