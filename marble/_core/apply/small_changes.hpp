// Small changes that follow each other in the log, applied together without a look of Python's at each: writes, deletes and transactions, whatever
// options their tables have.
//
// Ownership: a run shares the tables and the payloads that it needs. Thread safety: for the thread that applies entries.
// Invariants:
//  1. Each change is taken whole, as marble/lsm/apply.py and conditions.py would make it after those before it, or not at all. Then these have the last
//     word: what is wrong and what is rare are theirs. A change whose condition does not hold is taken, and does nothing.
//  2. Memtables change with `Finish`, and then as if each change had been made by itself.
#pragma once

#include <map>
#include <numeric>
#include <optional>
#include <set>
#include <unordered_map>
#include <unordered_set>

#include "apply/adjustments.hpp"
#include "apply/change_parts.hpp"
#include "apply/conditions.hpp"
#include "apply/deleted_ranges.hpp"
#include "rows/key_decode.hpp"
#include "lsm/lsm.hpp"
#include "lsm/memtable.hpp"
#include "apply/merge_operators.hpp"

namespace marble {

struct ChangedTable {
  PlainTable table;
  std::shared_ptr<MemtableCore> memtable;
  std::vector<std::shared_ptr<const State>> frozen;  // newest first
  std::shared_ptr<const LsmReader> files;            // null: there are none
  uint64_t files_until = 0;                          // No later entry has written what is in them.
  std::unordered_set<std::string> held;              // keys that a transaction over several groups holds
  std::shared_ptr<Schema> before;                    // of the rows that changes replace, if these are kept
};

// Rows in order, and which entry each is from.
struct DatedRows {
  std::shared_ptr<RecordBatch> rows;  // null: there are none
  std::shared_ptr<Buffer> indexes;
};

// What a run has done to a table.
struct TableOutcome {
  uint32_t table = 0;
  uint64_t last = 0;  // the last entry that changed it
  int64_t bytes = 0;  // about as many as it took in
  DatedRows written;
  DatedRows sums;      // those of them that additions left
  DatedRows replaced;  // see marble/lsm/replaced.py
};

// The first condition of a change that does not hold.
struct FailedCondition {
  size_t change = 0;  // which of its run
  int number = 0;     // which of its change
  uint32_t table = 0;
  uint8_t kind = 0;
  std::shared_ptr<RecordBatch> asked;          // the key, and behind it the values that are demanded
  int column = -1;                             // see `Breach`
  uint64_t since = 0, written = 0;             // of a kUnchanged
  std::shared_ptr<RecordBatch> row = nullptr;  // null: there is none
};

class ChangeRun {
 public:
  // Why `Go` has ended: nothing is left; a table is needed (`lacks`), or word of a `lease`, or files have to be read; or others are to look at the next
  // change.
  enum class Stop { kEnd, kTable, kLease, kFiles, kOthers };
  using Lease = std::pair<std::string, uint64_t>;  // its name and its token

  // The changes from `row` of `batch` on, and before `end`. `dated_from`: from which entry on it is known of all rows when they were written.
  // `time_us`: the highest time of any entry before.
  ChangeRun(std::shared_ptr<RecordBatch> batch, int64_t row, int64_t end, uint64_t dated_from, uint64_t time_us)
      : batch_(std::move(batch)), row_(row), end_(end), dated_from_(dated_from), time_us_(time_us) {}
  // None of a batch, but one at `time_us`: see `Try`.
  ChangeRun(uint64_t dated_from, uint64_t time_us) : ChangeRun(nullptr, 0, 0, dated_from, time_us) {}

  // Takes as many changes as it can.
  Stop Go(bool reads_files) {
    Entries entries;
    if (!OpenEntries(*batch_, *batch_->schema(), &entries).ok()) return Stop::kOthers;
    for (; row_ < end_; ++row_) {
      if (steps_.empty()) {
        if (entries.size(row_) > kBytesMax || !Affords(entries.size(row_))) return Stop::kOthers;
        time_us_ = std::max(time_us_, entries.time_us[row_]);
        auto parts = PartsOf(entries.kind[row_], entries.table[row_], PayloadSlice(*batch_, entries, row_));
        if (!parts.ok()) return Stop::kOthers;
        Begin(*std::move(parts));
      }
      if (const Stop stop = PrepareAll(reads_files); stop != Stop::kEnd) return stop;
      MakeAll(entries.index[row_]);
    }
    return Stop::kEnd;
  }

  // Looks at the change that `parts` are; kEnd: `MakeAll` makes it. The same again after another answer than kOthers.
  Stop Try(const std::vector<ChangePart>& parts, bool reads_files) {
    if (steps_.empty()) Begin(parts);
    return PrepareAll(reads_files);
  }
  void MakeAll(uint64_t index) {
    int64_t rows = 0;
    if (has_failed()) steps_.clear();
    for (Step& step : steps_) rows += Make(&step, index);
    rows_.push_back(rows);
    steps_.clear();
  }
  // The tables that it is about, each with the keys of one of its parts. False: some cannot be told, or may be gone before it is made.
  bool FindKeys(std::vector<std::pair<uint32_t, std::vector<std::string>>>* keys) {
    for (Step& step : steps_) {
      const ChangedTable& table = *tables_.at(step.part.table).table;
      if (table.table.expiry.exists() || !FindKeys(&step, table)) return false;
      keys->emplace_back(step.part.table, step.keys);
    }
    return true;
  }
  uint32_t lacks() const { return lacks_; }
  void Add(uint32_t id, const ChangedTable* table) { tables_[id].table = table; }
  const Lease& lease() const { return lease_; }
  // That one is held for as long as this run lasts.
  void Vouch() { vouched_.insert(lease_); }

  // Changes the memtables. An error: they were changed in part.
  Status Finish() {
    for (auto& [id, changes] : tables_) ARROW_RETURN_NOT_OK(Finish(id, &changes));
    return Status::OK();
  }
  // Of each change that was taken: how many rows were written, or were there and are no longer.
  const std::vector<int64_t>& rows() const { return rows_; }
  // Of each table that changed.
  const std::vector<TableOutcome>& outcomes() const { return outcomes_; }
  const std::vector<FailedCondition>& failures() const { return failures_; }

 private:
  static constexpr int64_t kBytesMax = 32 << 10;  // What is larger costs more than a look of Python's, which gives its lock back meanwhile.
  static constexpr int64_t kRunBytesMax = 16 << 20;

  // A part of the change that is being looked at.
  struct Step {
    ChangePart part;
    std::shared_ptr<RecordBatch> rows;      // or keys, and what they are compared with, or what is added to their rows
    std::vector<std::string> keys;          // encoded; of writes only where somebody asks for them
    std::vector<bool> in_files;             // which of them have a row there
    Source files;                           // these rows
    std::shared_ptr<RecordBatch> left;      // the rows that it writes, or the keys that it deletes
    std::shared_ptr<RecordBatch> replaced;  // if the table keeps these
    bool tells = false;                     // A condition has failed on a row in a file, of which the error tells all.
  };
  struct Written {
    std::shared_ptr<RecordBatch> rows;
    uint64_t index;
  };
  struct Deleted {
    std::string key;
    std::shared_ptr<RecordBatch> rows;  // the key alone
    uint64_t index;
  };
  // What this run does to a table.
  struct Changes {
    const ChangedTable* table = nullptr;
    std::vector<Written> written, sums, replaced;  // as in `TableOutcome`
    std::vector<Deleted> deleted;
    uint64_t last = 0;  // the last entry that changed it
    int64_t bytes = 0;
    // The latest of each key, of what was deleted, and of the first `known` writes: nobody asks while there are only writes.
    std::unordered_map<std::string, FoundRow> latest;
    size_t known = 0;
    std::vector<std::unique_ptr<Source>> sources;
  };

  void Begin(std::vector<ChangePart> parts) {
    for (ChangePart& part : parts) steps_.emplace_back().part = std::move(part);
  }
  // Whether the change that is being looked at can be made (kEnd), or what is missing.
  Stop PrepareAll(bool reads_files) {
    for (const Step& step : steps_) {
      if (IsOnLease(step) || tables_.contains(step.part.table)) continue;
      lacks_ = step.part.table;
      return Stop::kTable;
    }
    for (Step& step : steps_) {
      if (const Stop stop = IsOnLease(step) ? PrepareLease(step.part) : Prepare(&step, reads_files); stop != Stop::kEnd) return stop;
      if (has_failed()) break;
    }
    return Stop::kEnd;
  }

  static bool IsOnLease(const Step& step) { return step.part.table == kLeases && step.part.is_condition(); }
  Stop PrepareLease(const ChangePart& part) {
    static const auto kDemanded = arrow::schema({arrow::field("name", arrow::utf8(), false), arrow::field("token", arrow::uint64())});
    // A step of a transaction over several groups also holds the lease's name.
    if (batch_ == nullptr || part.kind != kEquals || part.columns != std::vector<std::string>{"token"} || !part.others.empty()) return Stop::kOthers;
    const auto rows = DecodePayload(part.payload, kDemanded);
    if (!rows.ok() || !(*rows)->ValidateFull().ok() || (*rows)->num_rows() != 1 || HasNull(**rows)) return Stop::kOthers;
    lease_ = {static_cast<const arrow::StringArray&>(*(*rows)->column(0)).GetString(0), (*rows)->column_data(1)->GetValues<uint64_t>(1)[0]};
    return vouched_.contains(lease_) ? Stop::kEnd : Stop::kLease;
  }

  static Result<std::shared_ptr<const KeyColumn>> EncodeKeysOf(const ChangedTable& table, const arrow::ArrayDataVector& columns, int64_t rows) {
    return table.memtable->layout().codec->EncodeColumns(columns, rows);
  }

  // Lets `latest` know of all writes.
  static Status LearnWrites(Changes* changes) {
    for (; changes->known < changes->written.size(); ++changes->known) {
      const auto& [rows, index] = changes->written[changes->known];
      auto source = std::make_unique<Source>(SourceOf(*rows, index));
      arrow::ArrayDataVector columns;
      for (const int column : changes->table->table.key) columns.push_back(rows->column_data(column));
      ARROW_ASSIGN_OR_RAISE(const auto keys, EncodeKeysOf(*changes->table, columns, rows->num_rows()));
      for (int64_t row = 0; row < rows->num_rows(); ++row) changes->latest[KeyAt(*keys, row)] = {source.get(), static_cast<uint32_t>(row)};
      changes->sources.push_back(std::move(source));
    }
    return Status::OK();
  }

  // None: neither this run nor a memtable knows the key.
  static std::optional<FoundRow> FindInMemory(const Changes& changes, const std::string& key) {
    if (const auto found = changes.latest.find(key); found != changes.latest.end()) return found->second;
    const auto in = [&key](const State& state) -> std::optional<FoundRow> {
      const Hit hit = state.FindOne(reinterpret_cast<const uint8_t*>(key.data()), key.size());
      if (hit.run < 0) return std::nullopt;
      return hit.live() ? FoundRow{state.SourceOf(hit), RowOf(hit.ref)} : FoundRow{};
    };
    // The state lives on: nobody else changes the memtable.
    auto found = in(*changes.table->memtable->Take());
    for (auto state = changes.table->frozen.begin(); !found && state != changes.table->frozen.end(); ++state) found = in(**state);
    return found;
  }

  // Whether so many bytes more may be held until `Finish`.
  bool Affords(int64_t bytes) { return (bytes_ += bytes) <= kRunBytesMax; }

  // Whether what `step` does depends on all of the rows that are there.
  static bool NeedsRows(const Step& step, const ChangedTable& table) {
    if (step.part.is_condition()) return step.tells;
    return step.part.kind == kAdd || table.before != nullptr || (step.part.kind == kWrite && !table.table.operators.empty());
  }

  // kEnd: it can be made.
  Stop Prepare(Step* step, bool reads_files) {
    Changes& changes = tables_[step->part.table];
    const ChangedTable& table = *changes.table;
    if (step->part.kind == kDeleteRange) {
      if (table.files != nullptr && !reads_files) return Stop::kFiles;
      if (!NameKeys(step, &changes).ok()) return Stop::kOthers;
    }
    if (step->rows == nullptr) {
      auto rows = RowsOf(step->part, table.table);
      if (!rows.ok()) return Stop::kOthers;
      step->rows = *std::move(rows);
    }
    // Nobody asks for the keys of what is only written.
    const bool asks = step->part.kind != kWrite || NeedsRows(*step, table);
    if (asks && HasZeroKey(*step, table)) return Stop::kOthers;
    if ((asks || !table.held.empty()) && !FindKeys(step, table)) return Stop::kOthers;
    std::vector<FoundRow> there;
    if (const Stop stop = asks ? Find(step, &changes, reads_files, &there) : Stop::kEnd; stop != Stop::kEnd) return stop;
    if (step->part.is_condition()) return Judge(step, table, there);
    return Plan(step, table, there).ok() ? Stop::kEnd : Stop::kOthers;
  }

  // Makes a step that deletes a range one that deletes the keys which are there. An error: others are to look at it.
  Status NameKeys(Step* step, Changes* changes) {
    const ChangedTable& table = *changes->table;
    const auto changes_it = [step](const Step& each) { return !each.part.is_condition() && each.part.table == step->part.table; };
    // Who holds a range holds more than the keys that are there, and who follows what was replaced looks for the end of its rows.
    if (batch_ == nullptr || !table.held.empty() || table.before != nullptr || std::any_of(steps_.data(), step, changes_it)) {
      return Status::Invalid("a range that is not for here");
    }
    ARROW_ASSIGN_OR_RAISE(const KeyRange range, RangeOf(step->part, table.table));
    LsmReader::States states{table.memtable->Take()};
    states.insert(states.end(), table.frozen.begin(), table.frozen.end());
    std::shared_ptr<const LsmReader> reader;
    ARROW_RETURN_NOT_OK(table.files == nullptr ? LsmReader::Make(std::move(states), {}, &reader) : table.files->WithStates(std::move(states), &reader));
    ARROW_ASSIGN_OR_RAISE(auto keys, KeysWithin(*reader, range));
    ARROW_RETURN_NOT_OK(LearnWrites(changes));
    std::erase_if(keys, [changes](const std::string& key) { return changes->latest.contains(key); });
    for (const auto& [key, found] : changes->latest) {
      if (found.source != nullptr && range.Has(key)) keys.push_back(key);
    }
    step->part.kind = kDelete;
    return KeyDecoder::DecodeBatch(*table.table.codec, keys, &step->rows);
  }

  // 0.0 and -0.0 are one key. The row that others find for it has the sign that was asked for; the one found here, that which was written.
  static bool HasZeroKey(const Step& step, const ChangedTable& table) {
    const auto is_zero = [](double each) { return each == 0; };
    return std::ranges::any_of(KeyPlaces(step.part, table.table), [&](int place) { return HasFloat(*step.rows->column_data(place), is_zero); });
  }

  // Sets `keys`, if they are not known. False: others are to look at them, since somebody holds one.
  static bool FindKeys(Step* step, const ChangedTable& table) {
    if (!step->keys.empty()) return true;
    arrow::ArrayDataVector columns;
    for (const int place : KeyPlaces(step->part, table.table)) columns.push_back(step->rows->column_data(place));
    const auto encoded = EncodeKeysOf(table, columns, step->rows->num_rows());
    if (!encoded.ok()) return false;
    for (int64_t row = 0; row < step->rows->num_rows(); ++row) step->keys.push_back(KeyAt(**encoded, row));
    return std::none_of(step->keys.begin(), step->keys.end(), [&table](const std::string& key) { return table.held.contains(key); });
  }

  // The row of each key of `step`, before the change that it is a part of.
  Stop Find(Step* step, Changes* changes, bool reads_files, std::vector<FoundRow>* there) const {
    const ChangedTable& table = *changes->table;
    if (!LearnWrites(changes).ok()) return Stop::kOthers;
    std::vector<std::optional<FoundRow>> found;
    for (const std::string& key : step->keys) found.push_back(FindInMemory(*changes, key));
    if (table.files != nullptr && std::ranges::any_of(found, [](const auto& each) { return !each; })) {
      if (!reads_files) return Stop::kFiles;
      if (!FindInFiles(step, table, &found)) return Stop::kOthers;
    }
    step->in_files.clear();
    for (const auto& each : found) {
      there->push_back(each && Lives(table, *each) ? *each : FoundRow{});
      step->in_files.push_back(there->back().source == &step->files);
    }
    return Stop::kEnd;
  }

  bool Lives(const ChangedTable& table, FoundRow found) const {
    const Expiry& expiry = table.table.expiry;
    if (found.source == nullptr) return false;
    return !expiry.exists() || !expiry.IsOver(*found.source->columns[static_cast<size_t>(expiry.column)], found.row, time_us_);
  }

  // Finds what the operation of `step` leaves, and what it replaces. An error: others are to look at it.
  Status Plan(Step* step, const ChangedTable& table, const std::vector<FoundRow>& there) {
    const bool merges = step->part.kind == kWrite && !table.table.operators.empty();
    step->left = step->rows;
    if (NeedsRows(*step, table)) {
      // Only a merge knows what a key that stands twice does, and what it replaces is kept in an order that Arrow chooses.
      const bool known = merges ? table.before == nullptr || there.size() == 1 : !HasTwice(step->keys);
      if (!known || FollowsOthers(*step)) return Status::Invalid("a change that is not for here");
      if (table.before != nullptr) ARROW_RETURN_NOT_OK(GatherRows(table.before, there).Value(&step->replaced));
      if (merges) ARROW_RETURN_NOT_OK(Merged(table.table, *step->rows, step->keys, there).Value(&step->left));
      if (step->part.kind == kAdd) ARROW_RETURN_NOT_OK(AddUp(*step, table, there).Value(&step->left));
      const int64_t bytes = AboutBytes(*step->left) + (step->replaced == nullptr ? 0 : AboutBytes(*step->replaced));
      if (!Affords(bytes)) return Status::CapacityError("rows that are too large for here");
    }
    return step->part.kind == kDelete ? Status::OK() : table.table.expiry.Stamp(step->left, time_us_).Value(&step->left);
  }

  // The rows that the additions of `step` leave.
  static Result<std::shared_ptr<RecordBatch>> AddUp(const Step& step, const ChangedTable& table, const std::vector<FoundRow>& there) {
    if (std::ranges::any_of(there, [](FoundRow each) { return each.source == nullptr; })) return Status::Invalid("there is no row to add to");
    const auto& schema = table.table.schema;
    ARROW_ASSIGN_OR_RAISE(const auto rows, GatherRows(schema, there));
    auto values = rows->column_data();
    for (size_t i = 0; i < step.part.columns.size(); ++i) {
      auto& column = values[static_cast<size_t>(schema->GetFieldIndex(step.part.columns[i]))];
      ARROW_ASSIGN_OR_RAISE(column, AddAll(*column, *step.rows->column_data(static_cast<int>(table.table.key.size() + i))));
    }
    return RecordBatch::Make(schema, rows->num_rows(), std::move(values));
  }

  static bool HasTwice(const std::vector<std::string>& keys) {
    return keys.size() > 1 && std::unordered_set<std::string_view>(keys.begin(), keys.end()).size() < keys.size();
  }
  // Whether `step` has a key that an earlier operation of its change has: then it depends on what is not there yet.
  bool FollowsOthers(const Step& step) {
    std::unordered_set<std::string_view> keys;
    for (Step& each : steps_) {
      if (&each == &step) break;
      if (each.part.is_condition() || each.part.table != step.part.table) continue;
      if (!FindKeys(&each, *tables_.at(each.part.table).table)) return true;
      keys.insert(each.keys.begin(), each.keys.end());
    }
    return std::any_of(step.keys.begin(), step.keys.end(), [&keys](const std::string& key) { return keys.contains(key); });
  }

  // Adds what the files have of keys that no memtable knows.
  static bool FindInFiles(Step* step, const ChangedTable& table, std::vector<std::optional<FoundRow>>* found) {
    const auto width = static_cast<size_t>(table.table.schema->num_fields());
    std::vector<int> columns;
    for (const std::string& name : step->part.columns) columns.push_back(table.table.schema->GetFieldIndex(name));
    const Expiry& expiry = table.table.expiry;
    if (expiry.exists() && std::ranges::count(columns, expiry.column) == 0) columns.push_back(expiry.column);
    if (NeedsRows(*step, table)) {
      columns.resize(width);
      std::iota(columns.begin(), columns.end(), 0);
    }
    const auto keys = step->rows->SelectColumns(KeyPlaces(step->part, table.table));
    std::shared_ptr<RecordBatch> rows;
    std::shared_ptr<arrow::Array> there;
    if (!keys.ok() || !table.files->GetMany(**keys, columns, &rows, &there).ok()) return false;
    step->files.rows = rows->num_rows();
    step->files.columns.resize(width);
    step->files.views.resize(width);
    for (size_t i = 0; i < columns.size(); ++i) {
      const auto at = static_cast<size_t>(columns[i]);
      step->files.columns[at] = rows->column_data(static_cast<int>(i));
      step->files.views[at] = ViewColumn(*step->files.columns[at]);
    }
    const auto& is_there = static_cast<const arrow::BooleanArray&>(*there);
    for (size_t i = 0; i < found->size(); ++i) {
      if (!(*found)[i] && is_there.Value(static_cast<int64_t>(i))) (*found)[i] = FoundRow{&step->files, static_cast<uint32_t>(i)};
    }
    return true;
  }

  // kEnd: the condition of `step` holds; or it surely does not, and `failures_` says why.
  Stop Judge(Step* step, const ChangedTable& table, const std::vector<FoundRow>& there) {
    const ChangePart& part = step->part;
    // Just when a row was written, its file says, which is asked elsewhere.
    const bool undated = part.since < dated_from_ || (part.since < table.files_until && std::ranges::count(step->in_files, true) > 0);
    if (part.kind == kUnchanged && undated) return Stop::kOthers;
    const auto breach = FindBreach(part, table.table, *step->rows, there);
    if (!breach) return Stop::kEnd;
    if (batch_ == nullptr || !IsExact(part, table.table)) return Stop::kOthers;
    if (step->in_files[breach->key] && !std::exchange(step->tells, true)) return Prepare(step, /*reads_files=*/true);
    const FoundRow found = there[breach->key];
    const auto asked = step->rows->Slice(static_cast<int64_t>(breach->key), 1);
    FailedCondition failure{rows_.size(), part.number, part.table, part.kind, asked, breach->column, part.since};
    if (found.source != nullptr) {
      if (!GatherRows(table.table.schema, {found}).Value(&failure.row).ok() || !Affords(AboutBytes(*failure.row))) return Stop::kOthers;
      failure.written = found.source->IndexOf(found.row);
    }
    failures_.push_back(std::move(failure));
    return Stop::kEnd;
  }
  // Whether the change that is being looked at does nothing.
  bool has_failed() const { return !failures_.empty() && failures_.back().change == rows_.size(); }

  // Returns how many rows were written, or were there and are no longer.
  int64_t Make(Step* step, uint64_t index) {
    if (step->part.is_condition()) return 0;
    Changes& changes = tables_[step->part.table];
    changes.last = index;
    const auto& rows = step->left;
    changes.bytes += BytesOfBuffers(*rows);
    if (step->replaced != nullptr) changes.replaced.push_back({step->replaced, index});
    if (step->part.kind != kDelete) {
      changes.written.push_back({rows, index});
      if (step->part.kind == kAdd) changes.sums.push_back({rows, index});
      return step->rows->num_rows();
    }
    // Others of the same change may have written since it was prepared.
    (void)LearnWrites(&changes);
    int64_t gone = 0;
    for (size_t i = 0; i < step->keys.size(); ++i) {
      const auto found = FindInMemory(changes, step->keys[i]);
      gone += found ? Lives(*changes.table, *found) : step->in_files[i];
      changes.latest[step->keys[i]] = {};
      changes.deleted.push_back({step->keys[i], step->rows->Slice(static_cast<int64_t>(i), 1), index});
    }
    return gone;
  }

  // The rows or keys of all `parts`.
  template <typename Part>
  static Result<DatedRows> JoinAll(const std::vector<Part>& parts) {
    DatedRows all;
    if (parts.empty()) return all;
    arrow::RecordBatchVector batches;
    for (const auto& part : parts) batches.push_back(part.rows);
    ARROW_ASSIGN_OR_RAISE(all.rows, JoinBatches(batches));
    ARROW_ASSIGN_OR_RAISE(all.indexes, arrow::AllocateBuffer(all.rows->num_rows() * 8));
    auto* index = all.indexes->mutable_data_as<uint64_t>();
    for (const auto& part : parts) index = std::fill_n(index, part.rows->num_rows(), part.index);
    return all;
  }

  Status Finish(uint32_t id, Changes* changes) {
    if (changes->last == 0) return Status::OK();
    MemtableCore& memtable = *changes->table->memtable;
    if (!changes->deleted.empty()) {
      // What was written again stays.
      ARROW_RETURN_NOT_OK(LearnWrites(changes));
      std::erase_if(changes->deleted, [&](const Deleted& each) { return changes->latest.at(each.key).source != nullptr; });
    }
    ARROW_ASSIGN_OR_RAISE(const auto written, JoinAll(changes->written));
    ARROW_ASSIGN_OR_RAISE(const auto sums, changes->sums.size() == changes->written.size() ? Result<DatedRows>(written) : JoinAll(changes->sums));
    ARROW_ASSIGN_OR_RAISE(const auto replaced, JoinAll(changes->replaced));
    ARROW_ASSIGN_OR_RAISE(const auto deleted, JoinAll(changes->deleted));
    outcomes_.push_back({id, changes->last, changes->bytes, written, sums, replaced});
    if (written.rows != nullptr) ARROW_RETURN_NOT_OK(memtable.Upsert(*written.rows, changes->last, written.indexes));
    int64_t gone = 0;
    return deleted.rows == nullptr ? Status::OK() : memtable.Delete(*deleted.rows, changes->last, &gone, deleted.indexes);
  }

  const std::shared_ptr<RecordBatch> batch_;
  int64_t row_;
  const int64_t end_;
  const uint64_t dated_from_;
  uint64_t time_us_;  // of the next change
  std::map<uint32_t, Changes> tables_;
  std::vector<Step> steps_;  // of the next change
  std::vector<int64_t> rows_;
  std::vector<TableOutcome> outcomes_;
  std::vector<FailedCondition> failures_;
  int64_t bytes_ = 0;
  uint32_t lacks_ = 0;
  Lease lease_;
  std::set<Lease> vouched_;
};

}  // namespace marble
