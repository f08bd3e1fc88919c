// One client's writes into many partitions of a table, in one stream of its rows: the form for Flight clients in any language.
//
// Thread safety: `Serve` has two threads, one that takes in and one that answers; `Stop` is for any.
#pragma once

#include <memory>
#include <thread>
#include <utility>
#include <vector>

#include "net/replication/write_lines.hpp"

namespace marble {

class PartitionWrites {
 public:
  explicit PartitionWrites(LineCallbacks callbacks) : lines_(callbacks, &bell_) {}

  // Takes what a client writes until it ends the stream, and answers it. Raises what is wrong with a message.
  Status Serve(StreamReader* reader, StreamWriter* writer) {
    // Who calls waits for this: then it knows that it is understood.
    if (!writer->WriteMetadata(ToBytes<PartAnswer>({{kNoLine, kBegins}})).ok()) return Status::OK();  // It has gone.
    std::thread answering;
    try {
      answering = std::thread([&] { Answer(writer); });
    } catch (const std::system_error& error) {
      return Status::IOError("no thread can be begun: ", error.what());
    }
    Status status;
    while (status.ok()) {
      auto chunk = reader->Next();
      if (!chunk.ok() || (chunk->data == nullptr && chunk->app_metadata == nullptr)) break;
      if (!stopping_) status = Take(*chunk);
    }
    done_ = true;
    bell_.Ring();
    answering.join();
    lines_.FinishWriting();
    return status;
  }
  // The node stops. Its client is told to end the stream.
  void Stop() {
    stopping_ = true;
    bell_.Ring();
  }

 private:
  Status Take(const arrow::flight::FlightStreamChunk& chunk) {
    const auto parts = FromBytes<PartWrite>(chunk.app_metadata);
    if (parts.empty() || chunk.data == nullptr) return Status::Invalid("a message needs rows, and 40 bytes of metadata for each partition");
    int64_t rows = 0;
    for (const PartWrite& part : parts) rows += part.rows;
    if (rows != chunk.data->num_rows()) return Status::Invalid("a message has ", chunk.data->num_rows(), " rows, not ", rows);
    // Once for all parts: each would copy all.
    ARROW_ASSIGN_OR_RAISE(const auto aligned, AlignedBatch(chunk.data));
    std::vector<LineWrite> writes;
    rows = 0;
    for (const PartWrite& part : parts) {
      writes.push_back({part, kWrite, aligned->Slice(rows, part.rows), nullptr});
      rows += part.rows;
    }
    lines_.Take(writes, arrow::util::TotalBufferSize(*aligned));
    return Status::OK();
  }

  void Answer(StreamWriter* writer) {
    bool told = true, ended = false;
    while (!ended) {
      bell_.Wait();
      const bool stopping = stopping_;
      ended = stopping;
      std::vector<PartAnswer> answers;
      do {
        answers.clear();
        const bool done = done_;  // before the lines are looked at: nothing comes to them then
        ended |= !lines_.TakeAnswers(&answers) && done;
        if (answers.empty()) break;
        told = told && writer->WriteMetadata(ToBytes(answers)).ok();
      } while (told);
      ended |= !told;
      if (stopping && told) (void)writer->WriteMetadata(ToBytes<PartAnswer>({{kNoLine, kStops}}));
    }
    lines_.End();
  }

  Bell bell_;
  WriteLines lines_;
  std::atomic<bool> done_ = false, stopping_ = false;
};

}  // namespace marble
