// What one client's stream of calls reads: rows by their keys, small scans, and the definitions of tables.
//
// A read waits for a ReadIndex round at the leader, and is then answered from the table as it was last published. Python is asked for
// that table again when it has changed. A local read skips the round, and any replica answers it.
//
// Ownership: tables are kept for `kKept`, or old files and memtables would stay for as long as the client is connected.
// Thread safety: `Take` and `Ask` belong to the thread that reads the stream, `Answer` to the one that answers; the bell is rung for that.
// Invariant: unless it is local, a read finds all that was committed when it came, and is answered only if its leader was confirmed after that.
#pragma once

#include <algorithm>
#include <chrono>
#include <condition_variable>
#include <map>
#include <memory>
#include <mutex>
#include <numeric>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "net/calls.hpp"
#include "node/mailbox.hpp"
#include "rows/key_decode.hpp"
#include "rows/plain_table.hpp"
#include "lsm/small_scan.hpp"

namespace marble {

// A table as it was after entry `index`; without a reader Python reads it.
struct PresentTable {
  bool known = false;  // false: it is not to be read here
  uint64_t index = 0, joint_index = 0;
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
  uint64_t joint_index = 0;  // See `TableView`.
};
// Larger answers would hold up all other calls of their client.
constexpr int64_t kAnswerBytesMax = 16 << 20;

// `rows`: null if they are too many, or held.
inline ReadAnswer AnswerWith(uint64_t index, uint64_t joint_index, const std::shared_ptr<RecordBatch>& rows) {
  if (rows == nullptr || (rows->num_rows() > 1 && BytesOfBuffers(*rows) > kAnswerBytesMax)) return {kTooMany, index, nullptr};
  auto payload = EncodePayload(*rows);
  return payload.ok() ? ReadAnswer{kDone, index, *std::move(payload), joint_index} : ReadAnswer{};
}

// `index`: of the entry that has been applied.
struct ReadCallbacks {
  void* self;
  // Submits each request to its group as a read. The others take the GIL.
  void (*confirm)(std::vector<std::pair<void*, Request>>* reads);
  // The group's replicator; null if calls about this table are not answered here. Table 0 stands for the definitions of all.
  void* (*open)(void* self, uint32_t group, uint32_t table);
  PresentTable (*present)(void* self, uint32_t group, uint32_t table, uint64_t index);
  // What kernels cannot answer.
  ReadAnswer (*read)(void* self, const Call& call, const Buffer& payload, uint64_t index);
};

class CalledReads {
 public:
  static constexpr auto kKept = std::chrono::seconds(1);

  CalledReads(ReadCallbacks callbacks, std::shared_ptr<Bell> bell) : callbacks_(callbacks) { mailbox_->bell = std::move(bell); }

  // False: it is to be asked for elsewhere. `Ask` follows.
  bool Take(const Call& call, std::shared_ptr<Buffer> payload) {
    void* const group = (call.kind == kDefinition) == (call.table == 0) ? GroupOf(call) : nullptr;
    if (group == nullptr) return false;
    unasked_[call.local ? nullptr : group].push_back({call, std::move(payload)});
    if (++unasked_count_ >= kOpenMax) Ask();
    return true;
  }
  // The reads of one group that arrived together share a request.
  void Ask() {
    if (unasked_.empty()) return;
    std::vector<std::pair<void*, Request>> requests;
    std::unique_lock lock(mutex_);
    room_.wait(lock, [&] { return open_count_ < kOpenMax || ended_; });
    for (auto& [group, reads] : std::exchange(unasked_, {})) {
      Request request{.mailbox = mailbox_, .tag = ++last_tag_, .count = std::ssize(reads)};
      open_[request.tag] = {Clock::now(), std::move(reads)};
      if (group == nullptr) {
        request.Answer({});
      } else {
        requests.emplace_back(group, std::move(request));
      }
    }
    open_count_ += std::exchange(unasked_count_, 0);
    lock.unlock();
    callbacks_.confirm(&requests);
  }

  // Has `tell` called with the answer and the payload of each read that waits for nobody any more. Returns whether others do.
  template <typename Tell>
  bool Answer(Tell tell) {
    if (const auto now = Clock::now(); now >= kept_until_) {
      tables_.clear();
      kept_until_ = now + kKept;
    }
    for (const Open& each : TakeReady()) {
      ReadAnswer answer = each.payload == nullptr ? ReadAnswer{} : Read(each);
      tell(CallAnswer{each.call.number, answer.index, answer.outcome, 0, static_cast<int64_t>(answer.joint_index)}, std::move(answer.payload));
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

 private:
  using Clock = std::chrono::steady_clock;
  using Place = std::pair<uint32_t, uint32_t>;  // group and table
  static constexpr size_t kOpenMax = 1024;
  static constexpr auto kUnconfirmedMax = std::chrono::seconds(1);  // Then the core is asked, whose reads have a deadline of their own.

  struct Open {
    Call call;
    std::shared_ptr<Buffer> payload;  // null: nobody has confirmed it, nor will
    uint64_t index = 0;               // that it must see
  };
  struct Batch {
    Clock::time_point arrived;
    std::vector<Open> reads;
  };

  // A refusal is not kept: the table may be on its way here.
  void* GroupOf(const Call& call) {
    const auto found = groups_.find({call.group, call.table});
    if (found != groups_.end()) return found->second;
    void* group = callbacks_.open(callbacks_.self, call.group, call.table);
    if (group != nullptr) groups_[{call.group, call.table}] = group;
    return group;
  }

  std::vector<Open> TakeReady() {
    std::vector<Open> ready;
    const auto replies = mailbox_->Take();
    const std::lock_guard lock(mutex_);
    const auto finish = [&](auto batch, bool confirmed, uint64_t index) {
      for (Open& read : batch->second.reads) ready.push_back({read.call, confirmed ? std::move(read.payload) : nullptr, index});
      open_.erase(batch);
    };
    for (const Reply& reply : replies) {
      if (const auto batch = open_.find(reply.tag); batch != open_.end()) finish(batch, reply.status == ReplyStatus::kApplied, reply.index);
    }
    while (!open_.empty() && open_.begin()->second.arrived < Clock::now() - kUnconfirmedMax) finish(open_.begin(), false, 0);
    open_count_ -= ready.size();
    if (!ready.empty()) room_.notify_all();
    return ready;
  }

  // What goes wrong here is told by the other way.
  ReadAnswer Read(const Open& open) {
    const auto& [call, payload, index] = open;
    if (call.kind == kDefinition || call.kind == kIndexScan) return callbacks_.read(callbacks_.self, call, *payload, index);
    std::vector<std::string> keys;
    ScanOptions scan;
    if (call.kind == kGet ? !ReadKeys(*payload, &keys).ok() : !ReadScan(*payload, &scan)) return {};
    PresentTable& table = tables_[{call.group, call.table}];
    // Nothing tells a local read that its replica has applied more.
    if (!table.known || table.index < index || call.local) table = callbacks_.present(callbacks_.self, call.group, call.table, index);
    if (!table.known) return {};
    if (table.reader != nullptr && (call.kind == kGet ? table.Answers(keys) : table.Answers(scan))) {
      std::shared_ptr<RecordBatch> rows;
      if (!(call.kind == kGet ? LookUp(*table.reader, keys, &rows) : ScanSmall(*table.reader, std::move(scan), &rows)).ok()) return {};
      if (rows == nullptr || !table.HasExpired(*rows)) return AnswerWith(table.index, table.joint_index, rows);
    }
    return callbacks_.read(callbacks_.self, call, *payload, index);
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
      std::shared_ptr<Buffer> valid = found->data()->buffers[1];
      if (key->GetNullCount() != 0) {
        ARROW_ASSIGN_OR_RAISE(valid, arrow::internal::BitmapAnd(arrow::default_memory_pool(), valid->data(), 0, key->buffers[0]->data(), 0, key->length, 0));
      }
      key->buffers[0] = std::move(valid);
      key->null_count = arrow::kUnknownNullCount;
      arrays[static_cast<size_t>(column)] = std::move(key);
    }
    *out = RecordBatch::Make(rows->schema(), rows->num_rows(), std::move(arrays));
    return Status::OK();
  }

  const ReadCallbacks callbacks_;
  const std::shared_ptr<Mailbox> mailbox_ = std::make_shared<Mailbox>();
  std::map<Place, void*> groups_;  // this and the next three are the reader's
  std::map<void*, std::vector<Open>> unasked_;  // by group; local reads under null
  size_t unasked_count_ = 0;
  uint64_t last_tag_ = 0;
  std::map<Place, PresentTable> tables_;  // this and the next are the answering thread's
  Clock::time_point kept_until_;
  std::mutex mutex_;
  std::condition_variable room_;
  std::map<uint64_t, Batch> open_;  // by tag
  size_t open_count_ = 0;
  bool ended_ = false;
};

}  // namespace marble
