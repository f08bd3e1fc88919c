// Callers and the engine beside a replicator, for the compiler's sanitizers: no part of marble, and not built with it. See test_sanitized.py.
//
// The engine's thread looks, lends and takes back as it likes, others append what the engine proposes, and callers write by themselves.
// What is called committed must be told to the engine, once, in order, and be on the disk. Two groups do so at a time, in one log.
//
// Then a client writes into several groups on one stream, while their logs are taken back and lent again.
//
// At last several threads of a client look keys up, write and change something, on one stream, whose both ends are marble's, while the same happens.

#include <fcntl.h>

#include <cstdio>
#include <cstdlib>
#include <set>
#include <thread>

#include "client/call_stream.hpp"
#include "net/replication/client_calls.hpp"
#include "net/replication/own_readers.hpp"
#include "net/replication/own_writers.hpp"
#include "net/replication/partition_writes.hpp"

using namespace marble;

namespace {

constexpr int kWriters = 4, kWritesEach = 150;

void Check(bool good, const char* what) {
  if (good) return;
  std::fprintf(stderr, "%s\n", what);
  std::abort();
}

std::shared_ptr<RecordBatch> Row(int64_t key, int64_t count = 1) {
  arrow::Int64Builder keys;
  for (int64_t i = 0; i < count; ++i) Check(keys.Append(key + i).ok(), "append");
  return RecordBatch::Make(arrow::schema({arrow::field("k", arrow::int64(), false)}), count, {*keys.Finish()});
}

// What the engine knows of the log.
struct Engine {
  uint64_t last = 0, persisted = 0, commit = 0;
  std::multiset<uint64_t> left;
  std::vector<EntryRun> newest;
  std::vector<uint64_t> sequences = {0};  // of the writes, by index

  void Hear(Replicator* replicator) {
    Report report;
    Check(replicator->Take(&report).ok() && report.lent, "nothing is lent");
    for (const auto& run : report.runs) {
      Check(run.first == last + 1 && run.rows->rows == static_cast<int64_t>(run.end - run.first), "a gap in the log");
      last = run.end - 1;
      newest = {run};
      Entries entries;
      Check(OpenEntries(*run.rows->Batch(), *EntrySchema(), &entries).ok(), "no entries");
      sequences.insert(sequences.end(), entries.sequence, entries.sequence + entries.rows);
    }
    Check(report.commit <= last && report.commit <= report.persisted && report.commit >= commit, "committed, but not there");
    persisted = report.persisted;
    commit = report.commit;
    for (const uint64_t index : replicator->TakeLeft()) left.insert(index);
  }
};

constexpr Callbacks kNobody{nullptr, [](void*) {}, [](void*, uint64_t) { return false; }, [](void*, const char* what) { Check(false, what); }};

ProposalData Command() {
  ProposalData command;
  command.kind = 7;
  command.payload = std::move(*arrow::AllocateBuffer(64));
  std::memset(const_cast<uint8_t*>(command.payload->data()), 0, 64);
  SetChecksum(&command);
  return command;
}

// With other voters, callers come back while the disk hangs, and what they wrote reaches it later.
void PlayHung(const std::shared_ptr<FrameAppender>& segment) {
  PeerStreams streams(1, 1, 1 << 20, {});
  Replicator replicator(9, 1, &streams, 0, segment, kNobody);
  const PlainTable table{.id = 1, .schema = Row(0)->schema(), .key = {0}};
  Check(table.Fits(*Row(0)), "another schema");  // Its fingerprint is made now. Arrow guards that, unseen by the sanitizer.
  replicator.Lead(1, 0, 0, 3, 1 << 20);
  replicator.Accept(true, 1'000'000);
  std::thread syncer([&] { streams.syncs.Run(); });
  while (!streams.syncs.Ask(&replicator)) std::this_thread::yield();
  segment->Lock();
  std::vector<std::jthread> writers;
  for (int writer = 0; writer < kWriters; ++writer) {
    writers.emplace_back([&] {
      Check(GroupTurns::Write({{&replicator, {{&table, Row(1)}}, kIndexMax}}, 1 << 20)[0].state == LocalWrite::State::kLeft, "committed by nobody");
    });
  }
  writers.clear();
  streams.syncs.End();
  segment->Unlock();
  syncer.join();
  Engine engine;
  engine.Hear(&replicator);
  Check(engine.persisted == kWriters && engine.left.size() == kWriters && !streams.syncs.Ask(&replicator), "a write was left to nobody");
}

// What comes while somebody is at the disk is written, whoever goes on with it, and so is that of another group.
void PlayRest(const std::shared_ptr<FrameAppender>& segment) {
  PeerStreams streams(1, 1, 1 << 20, {});
  Replicator busy(10, 1, &streams, 0, segment, kNobody), other(11, 1, &streams, 0, segment, kNobody);
  const ProposalData command = Command();
  const auto append = [&](Replicator* group) {
    group->Hold();
    group->Append({&command}, 1'000'000);
    group->Release();
  };
  for (Replicator* group : {&busy, &other}) group->Lead(1, 0, 0, 3, 1 << 20);
  std::thread syncer([&] { streams.syncs.Run(); });
  while (!streams.syncs.Ask(&other)) std::this_thread::yield();
  std::atomic<bool> done = false;
  std::thread writer([&] {
    for (int i = 0; i < 50'000 && !done; ++i) append(&busy);
  });
  Engine engine;
  for (uint64_t index = 1; index <= 5; ++index) {
    GroupTurns::Sync({&busy});
    busy.Sync();
    append(&other);
    Check(other.SendOwn(), "nobody syncs beside");
    while (engine.persisted < index) {
      other.Hold();
      engine.Hear(&other);
      other.Release();
    }
  }
  done = true;
  writer.join();
  busy.Sync();
  streams.syncs.End();
  syncer.join();
  Engine all;
  all.Hear(&busy);
  Check(all.persisted == all.last, "a write was left to nobody");
}

// Returns entries that were written. `line`: in which callers wait, who then share entries; null: each writes by himself.
std::vector<EntryRun> Play(uint32_t group, const std::shared_ptr<FrameAppender>& segment, const PlainTable& table, OwnWriters* line) {
  const int count = line == nullptr ? kWriters : 4 * kWriters;
  std::atomic<int> news = 0;
  const Callbacks callbacks{&news, [](void* self) { ++*static_cast<std::atomic<int>*>(self); }, [](void*, uint64_t) { return false; },
                            [](void*, const char* what) { Check(false, what); }};
  Replicator replicator(group, 1, nullptr, 0, segment, callbacks);
  std::atomic<int> writing = count;
  std::vector<std::vector<uint64_t>> committed(count), open(count);
  std::vector<std::thread> writers;
  for (int writer = 0; writer < count; ++writer) {
    writers.emplace_back([&, writer] {
      for (int i = 0; i < kWritesEach;) {
        const OwnChanges changes{&replicator, {{&table, Row(writer % kWriters)}}, kIndexMax};
        OwnWriters::Place me;
        const LocalWrite write = line == nullptr ? GroupTurns::Write({changes}, 1 << 20)[0] : line->Write(&me, changes, 1 << 20);
        if (line != nullptr) line->Leave(&me);
        if (write.index == 0) {
          std::this_thread::yield();
          continue;
        }
        (write.state == LocalWrite::State::kCommitted ? committed : open)[writer].push_back(write.index);
        ++i;
      }
      --writing;
    });
  }
  Engine engine;
  bool lent = false;
  const ProposalData command = Command();
  for (int turn = 0; writing > 0 || lent; ++turn) {
    replicator.Hold();
    if (!lent) {
      replicator.Lead(1, engine.last, engine.commit, 1, 1 << 20);
      replicator.Accept(true, 1'000'000);
      lent = true;
    }
    engine.Hear(&replicator);
    if (turn % 3 == 0) Check(replicator.Append({&command}, 1'000'000) == engine.last + 1, "appended elsewhere");
    engine.Hear(&replicator);
    // The log is taken back when there is nothing that its owner would have to write.
    if ((turn % 7 == 0 || writing == 0) && engine.persisted == engine.last) {
      Check(replicator.Stop() == engine.last, "the disk was given something else");
      for (const uint64_t index : replicator.TakeLeft()) engine.left.insert(index);
      lent = false;
    }
    replicator.Release();
    replicator.Sync();
    (void)replicator.TakeCounts();
  }
  std::set<std::pair<uint64_t, int>> seen;  // with the key, where others may be in the same entry
  std::set<uint64_t> entries;
  std::multiset<uint64_t> left;
  for (int writer = 0; writer < count; ++writer) {
    writers[writer].join();
    for (const uint64_t index : committed[writer]) {
      Check(index <= engine.commit && seen.emplace(index, line == nullptr ? 0 : writer % kWriters).second, "committed twice, or not at all");
      entries.insert(index);
    }
    left.insert(open[writer].begin(), open[writer].end());
  }
  Check(left == engine.left, "the engine was not told once of each write that was left to it");
  Check(std::ssize(seen) > count * kWritesEach / 2, "hardly any write was committed here");
  Check(line == nullptr || entries.size() < seen.size(), "no two shared an entry");
  return engine.newest;
}

constexpr uint32_t kGroups = 4;
constexpr int kMessages = 400;

// Messages with a row for each group, which wait for answers at times. Some have so many that another thread takes them to the disk.
class Client {
 public:
  arrow::flight::FlightStreamChunk Next() {
    arrow::flight::FlightStreamChunk chunk;
    std::unique_lock lock(mutex_);
    if (sent_ == kMessages) return chunk;
    // No later message is to be needed for an answer.
    if (sent_ % 32 >= 16) Check(answered_.wait_for(lock, std::chrono::seconds(60), [&] { return !owes(); }), "a write waits for the next");
    ++sent_;
    const auto count = sent_ % 5 == 0 ? static_cast<int64_t>(kBesideBytesMin / sizeof(int64_t) / kGroups) : 1;
    std::vector<PartWrite> writes;
    std::vector<std::shared_ptr<RecordBatch>> rows;
    for (uint32_t group = 0; group < kGroups; ++group) {
      uint64_t& line = lines_[group];
      const bool begins = line == 0;
      if (begins) groups_[line = ++latest_line_] = group;
      writes.push_back({line, 1, ++sequences_[group], group + 10, 1, static_cast<uint32_t>(count), begins});
      owed_[line].push_back(sequences_[group]);
      rows.push_back(Row(sent_, count));
    }
    chunk.app_metadata = ToBytes(writes);
    chunk.data = *arrow::ConcatenateRecordBatches(rows);
    return chunk;
  }
  void Hear(const std::shared_ptr<Buffer>& metadata) {
    const std::lock_guard lock(mutex_);
    for (const PartAnswer& answer : FromBytes<PartAnswer>(metadata)) {
      if (answer.line == kNoLine) continue;
      auto& owed = owed_.at(answer.line);
      if (answer.index == kRefused || answer.index == kUnknown) {
        owed_.erase(answer.line);
        ++ended_;
        for (uint64_t& line : lines_) line = line == answer.line ? 0 : line;
        continue;
      }
      Check(!owed.empty(), "more was answered than written");
      uint64_t& last = indexes_[answer.line];
      Check(answer.index > last, "answers that do not follow the log");
      last = answer.index;
      written_.push_back({groups_[answer.line], answer.index, owed.front()});
      owed.pop_front();
    }
    answered_.notify_all();
  }
  struct Written {
    uint32_t group;
    uint64_t index, sequence;
  };
  // What was answered, when all lines that are left owe nothing.
  const std::vector<Written>& written() const {
    Check(!owes(), "a write has no answer");
    Check(ended_ > 0, "no line was ever refused");
    return written_;
  }

 private:
  bool owes() const {
    return std::any_of(owed_.begin(), owed_.end(), [](const auto& line) { return !line.second.empty(); });
  }

  std::mutex mutex_;
  std::condition_variable answered_;
  int sent_ = 0, ended_ = 0;
  std::vector<Written> written_;
  std::map<uint64_t, uint32_t> groups_;
  uint64_t latest_line_ = 0, lines_[kGroups] = {}, sequences_[kGroups] = {};
  std::map<uint64_t, std::deque<uint64_t>> owed_;
  std::map<uint64_t, uint64_t> indexes_;
};

struct Incoming final : StreamReader {
  Client* client;
  explicit Incoming(Client* client) : client(client) {}
  arrow::Result<std::shared_ptr<arrow::Schema>> GetSchema() override { return Row(0)->schema(); }
  arrow::Result<arrow::flight::FlightStreamChunk> Next() override { return client->Next(); }
  arrow::ipc::ReadStats stats() const override { return {}; }
};
struct Outgoing final : StreamWriter {
  Client* client;
  explicit Outgoing(Client* client) : client(client) {}
  arrow::Status WriteMetadata(std::shared_ptr<Buffer> metadata) override {
    client->Hear(metadata);
    return arrow::Status::OK();
  }
  arrow::Status Begin(const std::shared_ptr<arrow::Schema>&, const arrow::ipc::IpcWriteOptions&) override { return arrow::Status::OK(); }
  arrow::Status WriteWithMetadata(const RecordBatch&, std::shared_ptr<Buffer>) override { return arrow::Status::OK(); }
  arrow::Status WriteRecordBatch(const RecordBatch&) override { return arrow::Status::OK(); }
  arrow::Status Close() override { return arrow::Status::OK(); }
  arrow::ipc::WriteStats stats() const override { return {}; }
};

struct Node {
  std::vector<std::unique_ptr<Replicator>> groups;
  bool lent[kGroups] = {};  // guarded as the group
  int slow = 0;
  PlainTable table{.id = 1, .schema = Row(0)->schema(), .key = {0}};

  // As the engine does it. What becomes of every third nobody can tell.
  uint64_t Write(const SlowWrite& write) {
    const uint32_t group = write.place.group - 10;
    ProposalData entry;
    Check(ProposalOf(table, 1 << 20, write.rows, &entry), "no plain row");
    entry.session = write.place.session;
    entry.sequence = write.place.sequence;
    SetChecksum(&entry);
    groups[group]->Hold();
    const uint64_t index = lent[group] ? groups[group]->Append({&entry}, 1'000'000) : kRefused;
    // Arrow frees the payload where the sanitizer does not see it: of who had it before, only the lock tells.
    entry.payload = nullptr;
    groups[group]->Release();
    groups[group]->Sync();
    slow += index != kRefused;
    return index != kRefused && index % 3 == 0 ? kUnknown : index;
  }
};

void PlayTogether(const std::shared_ptr<FrameAppender>& segment) {
  const Callbacks nothing{nullptr, [](void*) {}, [](void*, uint64_t) { return false; }, [](void*, const char* what) { Check(false, what); }};
  Node node;
  Check(node.table.schema->Equals(*Row(0)->schema(), true), "another schema");
  for (uint32_t group = 0; group < kGroups; ++group) {
    node.groups.push_back(std::make_unique<Replicator>(group + 10, 1, nullptr, 0, segment, nothing));
  }
  const LineCallbacks callbacks{
      &node,
      [](void* self, const PartWrite& asked, uint32_t) {
        auto* node = static_cast<Node*>(self);
        OpenedLine line;
        line.group = node->groups[asked.group - 10].get();
        line.table = {node->table, 1 << 20, kIndexMax, asked.session, 0, 1};
        line.used_us = 1'000'000;
        return line;
      },
      [](void* self, const std::vector<SlowWrite>& writes) {
        std::vector<uint64_t> indexes;
        for (const SlowWrite& write : writes) indexes.push_back(static_cast<Node*>(self)->Write(write));
        return indexes;
      }};
  std::vector<Engine> engines(kGroups);
  std::atomic<bool> ended = false;
  const auto look = [&](uint32_t group, bool lends, bool ends) {
    Replicator& replicator = *node.groups[group];
    Engine& engine = engines[group];
    replicator.Hold();
    if (lends) replicator.Lead(1, engine.last, engine.commit, 1, 1 << 20);
    replicator.Accept(engine.last % 4 != 0, 1'000'000);  // Else writes are slow.
    engine.Hear(&replicator);
    const bool stops = ends && engine.persisted == engine.last;
    node.lent[group] = !stops;
    if (stops) Check(replicator.Stop() == engine.last, "the disk was given something else");
    replicator.Release();
    return stops;
  };
  std::thread engine([&] {
    std::vector<bool> lent(kGroups, false);
    for (int turn = 0; !ended; ++turn) {
      for (uint32_t group = 0; group < kGroups; ++group) {
        lent[group] = !look(group, !lent[group], turn % 5 == static_cast<int>(group));
      }
      std::this_thread::sleep_for(std::chrono::microseconds(200));
    }
  });
  Client client;
  Incoming incoming(&client);
  Outgoing outgoing(&client);
  PartitionWrites writes(callbacks);
  Check(writes.Serve(&incoming, &outgoing).ok(), "a message was at fault");
  ended = true;
  engine.join();
  for (uint32_t group = 0; group < kGroups; ++group) look(group, !node.lent[group], false);
  for (const auto& [group, index, sequence] : client.written()) {
    Check(engines[group].sequences.at(index) == sequence, "a write was answered for another one");
  }
  Check(client.written().size() > kMessages / 4 && node.slow > 10, "hardly anything was written");
}

// What one end of a stream writes for the other. All of it is kept: Arrow's libraries free what was shared, where the sanitizer does not see
// who had it before.
class Line {
 public:
  void Put(std::shared_ptr<Buffer> message) {
    const std::lock_guard lock(mutex_);
    messages_.push_back(std::move(message));
    changed_.notify_all();
  }
  void Close() { Put(nullptr); }
  arrow::flight::FlightStreamChunk Take() {
    std::unique_lock lock(mutex_);
    changed_.wait(lock, [&] { return next_ < messages_.size(); });
    arrow::flight::FlightStreamChunk chunk;
    chunk.app_metadata = messages_[next_];
    next_ += messages_[next_] != nullptr;
    return chunk;
  }

 private:
  std::mutex mutex_;
  std::condition_variable changed_;
  std::deque<std::shared_ptr<Buffer>> messages_;
  size_t next_ = 0;
};
struct LineReader final : arrow::flight::FlightStreamReader {
  Line* line;
  explicit LineReader(Line* line) : line(line) {}
  using FlightStreamReader::ToRecordBatches;
  arrow::Result<std::shared_ptr<arrow::Schema>> GetSchema() override { return arrow::schema({}); }
  arrow::Result<arrow::flight::FlightStreamChunk> Next() override { return line->Take(); }
  void Cancel() override { line->Close(); }
  arrow::Result<std::vector<std::shared_ptr<RecordBatch>>> ToRecordBatches(const arrow::StopToken&) override { return arrow::Status::OK(); }
  arrow::ipc::ReadStats stats() const override { return {}; }
};
struct LineWriter final : StreamWriter {
  Line* line;
  explicit LineWriter(Line* line) : line(line) {}
  arrow::Status WriteMetadata(std::shared_ptr<Buffer> metadata) override {
    line->Put(std::move(metadata));
    return arrow::Status::OK();
  }
  arrow::Status Begin(const std::shared_ptr<arrow::Schema>&, const arrow::ipc::IpcWriteOptions&) override { return arrow::Status::OK(); }
  arrow::Status WriteWithMetadata(const RecordBatch&, std::shared_ptr<Buffer>) override { return arrow::Status::OK(); }
  arrow::Status WriteRecordBatch(const RecordBatch&) override { return arrow::Status::OK(); }
  arrow::Status Close() override { return arrow::Status::OK(); }
  arrow::ipc::WriteStats stats() const override { return {}; }
};

// A table in which each key has a row of itself.
struct Server {
  std::vector<std::unique_ptr<Replicator>> groups;
  std::shared_ptr<const KeyCodec> codec;
  ClientCalls* calls = nullptr;
};

// As a caller does in Cython.
template <typename Stream>
void Await(const CallerRef& caller, Stream* stream) {
  while (!caller->answered()) caller->Wait();
  caller->Leave();
  if (stream->MaySend()) stream->Send();
}

// Threads write through one pipeline and wait, each for his own answer; some give up at once.
void WriteAndWait(Pipeline* pipeline) {
  std::vector<std::thread> writers;
  for (int writer = 0; writer < kWriters; ++writer) {
    writers.emplace_back([=] {
      uint64_t last = 0;
      for (int64_t key = 0; key < kWritesEach; ++key) {
        const auto caller = pipeline->NewCaller(60);
        Check(pipeline->Add(Row(key), 8, 1e18, caller) > 0, "a write was not taken");
        pipeline->Send();
        if (key % 10 == 3) {
          caller->Leave();
          continue;
        }
        Await(caller, pipeline);
        Check(caller->index > last, "a write before the one that was waited for");
        last = caller->index;
      }
    });
  }
  for (auto& writer : writers) writer.join();
}

void PlayCalls(const std::shared_ptr<FrameAppender>& segment) {
  const Callbacks nothing{nullptr, [](void*) {}, [](void*, uint64_t) { return false; }, [](void*, const char* what) { Check(false, what); }};
  Server server;
  Check(KeyCodec::Make(Row(0)->schema(), &server.codec).ok(), "no codec");
  for (uint32_t group = 0; group <= kGroups; ++group) {
    server.groups.push_back(std::make_unique<Replicator>(group + 20, 1, nullptr, 0, segment, nothing));
  }
  // The last one stays lent.
  server.groups[kGroups]->Lead(1, 1, 1, 1, 1 << 20);
  server.groups[kGroups]->Accept(true, 1);
  const auto open_line = [](void* self, const PartWrite& asked, uint32_t) {
    const PlainTable table{.id = 1, .schema = Row(0)->schema(), .key = {0}};
    return OpenedLine{static_cast<Server*>(self)->groups[asked.group].get(), {table, 1 << 20, kIndexMax, asked.session, 0, 1}, 1};
  };
  CallsCallbacks callbacks{};
  callbacks.self = &server;
  ReadCallbacks reads{};
  reads.self = &server;
  reads.open = [](void* self, uint32_t group, uint32_t) { return static_cast<Server*>(self)->groups[group].get(); };
  reads.present = [](void*, uint32_t, uint32_t, uint64_t index) { return PresentTable{true, index, nullptr}; };
  reads.read = [](void* self, const Call&, const Buffer& payload, uint64_t index) {
    std::vector<std::string> keys;
    std::shared_ptr<RecordBatch> rows;
    Check(ReadKeys(payload, &keys).ok(), "no keys");
    Check(KeyDecoder::DecodeBatch(*static_cast<Server*>(self)->codec, keys, &rows).ok(), "no rows");
    return AnswerWith(index, rows);
  };
  callbacks.take = [](void* self, const std::vector<std::pair<Call, std::shared_ptr<Buffer>>>& calls) {
    for (const auto& [call, payload] : calls) {
      ClientCalls* stream = static_cast<Server*>(self)->calls;
      if (call.kind == kFetch) {
        if (payload->size() > 0) stream->TellChanges(CallAnswer{call.number, 2, kDone, 0, 0}, payload);
      } else {
        stream->Tell(CallAnswer{call.number, 1, kDone, 0, static_cast<int64_t>(call.sequence)}, "");
      }
    }
  };
  ClientCalls calls(callbacks, {&server, open_line, nullptr}, reads);
  server.calls = &calls;
  std::atomic<bool> ended = false;
  std::thread engine([&] {
    for (int turn = 0; !ended; ++turn) {
      for (uint32_t group = 0; group < kGroups; ++group) {
        Replicator& replicator = *server.groups[group];
        replicator.Hold();
        if (turn % 4 == static_cast<int>(group)) {
          replicator.Stop();
        } else {
          replicator.Lead(1, 1, 1, 1, 1 << 20);
          replicator.Accept(true, 1);
        }
        replicator.TakeLeft();
        replicator.Release();
      }
      std::this_thread::sleep_for(std::chrono::microseconds(300));
    }
  });
  Line there, back;
  LineReader incoming(&there);
  LineWriter outgoing(&back);
  std::thread serving([&] { Check(calls.Serve(&incoming, &outgoing).ok(), "a call was at fault"); });
  const auto shared = std::make_shared<CallStream>(std::make_shared<LineWriter>(&there), std::make_shared<LineReader>(&back));
  CallStream& stream = *shared;
  Check(back.Take().app_metadata->size() == sizeof(CallAnswer), "no greeting");
  std::vector<AskedRef> told;
  std::atomic<int> found = 0, refused = 0, changes = 0;
  std::thread hearing([&] {
    for (auto news = stream.Read(); !news.empty(); news = stream.Read()) {
      told.insert(told.end(), news.asked.begin(), news.asked.end());
      changes += static_cast<int>(news.fetched.size());
    }
  });
  const PlainTable plain{.id = 1, .schema = Row(0)->schema(), .key = {0}, .codec = server.codec};
  std::thread writing([&] {
    for (int64_t key = 0; !ended; ++key) {
      std::vector<OwnChanges> changes;
      for (size_t group = static_cast<size_t>(key) % kGroups; group < kGroups; ++group) {
        changes.push_back({&*server.groups[group], {{&plain, Row(key)}}, kIndexMax});
      }
      GroupTurns::Write(std::move(changes), 1 << 20);
    }
  });
  OwnReaders line;
  std::vector<std::jthread> reading;
  for (int reader = 0; reader < 2 * kWriters; ++reader) {
    reading.emplace_back([&] {
      for (int i = 0; i < kWritesEach; ++i) {
        OwnReaders::Place me;
        Check(line.Confirm(&me, server.groups[0].get(), 1000) != OwnRead::kOpen, "a read has no answer");
        line.Leave(&me);
      }
    });
  }
  std::thread following([&] {
    for (uint64_t number = kFetchBit + 1; !ended; ++number) {
      stream.Fetch(number, 0, "{}");
      std::this_thread::sleep_for(std::chrono::milliseconds(number % 4));
      stream.CancelFetch(number);
    }
  });
  std::vector<std::thread> callers;
  const auto pipeline = std::make_shared<Pipeline>();
  stream.SetLine(1, pipeline);
  pipeline->AttachTo(shared, 1, kWrite, kGroups, 1, 7, 0, 1 << 20);
  callers.emplace_back([&] { WriteAndWait(pipeline.get()); });
  std::vector<std::vector<AskedRef>> kept(kWriters);
  // How many look-ups meet a log that is taken back is the scheduler's choice, so they go on until there were enough of both kinds.
  const auto enough = [&] { return found > kWritesEach && refused > 0; };
  const auto deadline = std::chrono::steady_clock::now() + std::chrono::seconds(60);
  for (int caller = 0; caller < kWriters; ++caller) {
    callers.emplace_back([&, caller] {
      for (int64_t i = 0; i < kWritesEach || !enough(); ++i) {
        Check(enough() || std::chrono::steady_clock::now() < deadline, "hardly anything was looked up, or nothing refused");
        const uint32_t group = static_cast<uint32_t>(i) % kGroups;
        const auto waiter = stream.NewCaller(60);
        if (i % 8 == 7) {
          Call change{};
          change.kind = kTransaction;
          change.group = group;
          change.sequence = static_cast<uint64_t>(i);
          const auto asked = kept[caller].emplace_back(stream.Ask(change, std::string(64, 'x'), waiter));
          Await(waiter, &stream);
          Check(static_cast<uint64_t>(asked->answer.value) == change.sequence, "an answer to somebody else's change");
          continue;
        }
        auto table = std::make_shared<CallTable>();
        table->group = group;
        table->id = plain.id;
        table->local = caller == 0;
        table->codec = server.codec;
        table->rows = Row(0)->schema();
        const int64_t key = i * kWriters + caller;
        std::shared_ptr<const KeyColumn> encoded;
        Check(server.codec->Encode(*Row(key), &encoded).ok(), "no key");
        uint32_t row = 0;
        const std::string bytes(reinterpret_cast<const char*>(encoded->data(0)), encoded->size(0));
        if (caller == 1) {
          // As a loop asks, which waits for nothing. The ticket says which key it was.
          stream.Hurry(i % 2 == 0 ? 1 : 1 << 20);
          stream.GetEach(table, {bytes, bytes}, static_cast<uint64_t>(key));
          if (stream.Relax()) stream.Send();
        }
        const auto asked = kept[caller].emplace_back(stream.Get(table, bytes, waiter, &row));
        Await(waiter, &stream);
        if (asked->state == Asked::kAnswered) {
          Check(asked->rows->column_data(0)->GetValues<int64_t>(1)[row] == key, "the row of somebody else");
          found += !table->local;
        } else {
          ++refused;
        }
      }
    });
  }
  for (auto& caller : callers) caller.join();
  for (int wait = 0; wait < 20'000 && changes == 0; ++wait) std::this_thread::sleep_for(std::chrono::milliseconds(1));
  ended = true;
  writing.join();
  following.join();
  there.Close();
  serving.join();
  back.Close();
  hearing.join();
  engine.join();
  Check(changes > 0, "nobody was told of a change");
  Check(std::ranges::count(told, Asked::kAnswered, &Asked::state) > 0, "no ticket was answered");
  for (const AskedRef& asked : told) {
    if (asked->state != Asked::kAnswered) continue;
    const uint64_t* keys = asked->rows->column_data(0)->GetValues<uint64_t>(1);
    for (const auto& [ticket, row] : asked->tickets) Check(keys[row] == ticket && keys[row + 1] == ticket, "the rows of another ticket");
  }
}

// A stream's answers have ended, as when its client is gone or has lost its rights, and what that has sent before is still read.
void PlayEnded(const std::shared_ptr<FrameAppender>& segment) {
  const Callbacks nothing{nullptr, [](void*) {}, [](void*, uint64_t) { return false; }, [](void*, const char* what) { Check(false, what); }};
  Replicator group(30, 1, nullptr, 0, segment, nothing);
  group.Lead(1, 0, 0, 1, 1 << 20);
  group.Accept(true, 1);
  const auto open = [](void* self, const PartWrite& asked, uint32_t) {
    const PlainTable table{.id = 1, .schema = Row(0)->schema(), .key = {0}};
    return OpenedLine{static_cast<Replicator*>(self), {table, 1 << 20, kIndexMax, asked.session, 0, 1}, 1};
  };
  CallsCallbacks callbacks{};
  callbacks.self = &group;
  callbacks.open_changed = open;
  callbacks.take = [](void*, const std::vector<std::pair<Call, std::shared_ptr<Buffer>>>&) {};
  auto calls = std::make_unique<ClientCalls>(callbacks, LineCallbacks{&group, open, nullptr}, ReadCallbacks{});
  Line there, back;
  LineReader incoming(&there);
  LineWriter outgoing(&back);
  std::thread serving([&] { Check(calls->Serve(&incoming, &outgoing).ok(), "a call was at fault"); });
  back.Take();
  calls->Stop();
  back.Take();
  std::string message;
  const auto rows = *EncodePayload(*Row(0));
  AppendCall(Call{.number = 1, .session = 7, .sequence = 1, .table = 1, .kind = kWrite, .begins = 1}, std::string_view(*rows), &message);
  AppendCall(Call{.number = 2, .session = 8, .sequence = 1, .kind = kLease}, std::string(kPayloadAlignment, 'x'), &message);
  there.Put(Buffer::FromString(message));
  there.Close();
  serving.join();
  calls.reset();
  group.EndClients();  // It would tell whom it still knows.
  Report report;
  Check(group.Take(&report).ok() && report.runs.empty(), "something was written that nobody can answer");
}

}  // namespace

int main() {
  const char* path = "fast-path-threads.log";
  const int file = open(path, O_RDWR | O_CREAT | O_TRUNC, 0600);
  Check(file >= 0, "no file");
  auto segment = std::make_shared<FrameAppender>(uint64_t{1} << 30, 64 << 20);
  Check(segment->Open(std::make_unique<SystemSegmentFile>(file), {.segment = 1}, 0).ok(), "not opened");
  // What Arrow makes when it is first used, and all threads share: the sanitizer does not see how Arrow guards that.
  ProposalData first;
  PlainTable table{.id = 1, .schema = Row(0)->schema(), .key = {0}};
  Check(KeyCodec::Make(table.schema, &table.codec).ok() && ProposalOf(table, 1 << 20, Row(0), &first), "no plain row");
  Check(EntryKeys().Admit(*table.codec, *Row(0)), "no key");
  OwnWriters line;
  std::thread other([&] { Play(5, segment, table, &line); });
  const std::vector<EntryRun> runs = Play(0, segment, table, nullptr);
  other.join();
  // Many at once: one writes for those who wait, and they hear of it after the sync.
  std::vector<std::thread> together;
  for (int i = 0; i < kWriters; ++i) {
    together.emplace_back([&] {
      for (int write = 0; write < kWritesEach; ++write) {
        Check(segment->Write(runs, true).ValueOrDie() == FrameAppender::Outcome::kWritten, "not written");
      }
    });
  }
  for (auto& thread : together) thread.join();
  PlayTogether(segment);
  PlayCalls(segment);
  PlayEnded(segment);
  PlayHung(segment);
  PlayRest(segment);
  const auto written = segment->TakeWritten();
  uint64_t at = 0;
  for (const WrittenFrame& frame : written) {
    Check(frame.offset == at, "frames that do not follow each other");
    at += frame.length;
  }
  Check(at == segment->end().offset && segment->TakeSyncs().first < written.size(), "no two frames shared a sync");
  std::remove(path);
  std::puts("sound");
}
