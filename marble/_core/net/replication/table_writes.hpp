// One client's writes into a table that this node leads, in one stream.
//
// Ownership: a stream's state is its handler's, from the first of its writes to the last answer.
// Thread safety: `Serve` has a thread that takes in, one that answers and one for large writes on their way to the disk.
// Invariant: clients are answered in the order of their writes, and for all that was taken.
#pragma once

#include <algorithm>
#include <memory>
#include <mutex>
#include <system_error>
#include <thread>
#include <utility>

#include "net/replication/helper_thread.hpp"
#include "net/replication/replicator.hpp"

namespace marble {

class TableWrites {
 public:
  enum class Ended { kClosed, kOther, kLost, kBroken };

  // Takes writes from `reader` as long as they are plain. kOther: the next is not, and is in `next`; all before it were answered. kLost: what
  // became of the last ones is not known. `used_us`: when the session was last used, by the log's time.
  static Ended Serve(Replicator* group, const ClientTable& table, uint64_t used_us, StreamReader* reader, StreamWriter* writer,
                     arrow::flight::FlightStreamChunk* next) {
    ClientStream client;
    client.term = table.term;
    client.sequence = table.sequence;
    client.last_us = used_us;
    std::thread answering;
    try {
      answering = std::thread([&] { Answer(group, &client, writer); });
    } catch (const std::system_error&) {
      return Ended::kBroken;  // The machine has no more threads: Python goes on with the stream.
    }
    {
      const std::lock_guard lock(group->mutex_);
      group->clients_.push_back(&client);
    }
    Ended ended = Ended::kClosed;
    HelperThread disk("marble-disk", [&] { Sync(group); });
    while (true) {
      auto chunk = reader->Next();
      if (!chunk.ok()) {
        ended = Ended::kBroken;
        break;
      }
      if (chunk->data == nullptr && chunk->app_metadata == nullptr) break;
      if (!Take(group, table, &client, *chunk)) {
        ended = Ended::kOther;
        *next = std::move(*chunk);
        break;
      }
      const bool beside = client.taken_bytes >= kBesideBytesMin;
      if (beside) disk.Ask(client.taken_bytes);
      group->Send();
      if (!beside) Sync(group);
    }
    {
      const std::lock_guard lock(group->mutex_);
      client.done = true;
      client.changed.notify_all();
    }
    answering.join();
    return group->Leave(&client) ? Ended::kLost : ended;
  }

 private:
  static void Sync(Replicator* group) {
    if (group->Sync()) group->News();
  }

  static bool Take(Replicator* group, const ClientTable& table, ClientStream* client, const arrow::flight::FlightStreamChunk& chunk) {
    uint64_t session = 0, sequence = 0;
    return chunk.data != nullptr && chunk.app_metadata != nullptr && ParseStamp(*chunk.app_metadata, &session, &sequence) &&
           group->TakeRows(table, client, session, sequence, chunk.data, /*waits=*/true);
  }

  // Answers what is committed, until nothing more comes. On a thread of its own: a client that does not read holds up nobody else.
  static void Answer(Replicator* group, ClientStream* client, StreamWriter* writer) {
    std::unique_lock lock(group->mutex_);
    while (true) {
      client->changed.wait(lock, [&] { return client->lost || group->IsReady(*client) || (client->done && client->owed.empty()); });
      if (client->lost) return Disown(client, writer, &lock);
      if (client->owed.empty()) return;
      const auto written = group->TakeWritten(client);
      lock.unlock();
      const bool told = writer->WriteMetadata(Buffer::FromString(EncodeAcks(written, client->term))).ok();
      lock.lock();
      client->lost |= !told;
      client->changed.notify_all();
      if (!told) return;
    }
  }

  // Says that what is owed has no answer here. Whoever waits for one would write nothing more, and hear of this only when it gives up.
  static void Disown(ClientStream* client, StreamWriter* writer, std::unique_lock<std::mutex>* lock) {
    size_t left = std::exchange(client->owed, {}).size();
    lock->unlock();
    while (left > 0) {
      const size_t count = std::min(left, Replicator::kAcksMax);
      if (!writer->WriteMetadata(Buffer::FromString(EncodeUnknown(count))).ok()) return;
      left -= count;
    }
  }
};

}  // namespace marble
