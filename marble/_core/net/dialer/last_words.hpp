// An exchange whose reader gets all that came before its end, whatever carries it.
//
// Arrow finishes a call after a write that came too late, too, and its streams then drop what nobody has read: the last answers, or a refusal.
//
// Thread safety: one thread writes, one reads, or the same; both may finish, and any may cancel.
#pragma once

#include <deque>
#include <memory>
#include <mutex>
#include <optional>
#include <utility>

#include "arrow/buffer.h"
#include "arrow/flight/transport.h"

namespace marble {

class KeepingStream : public arrow::flight::internal::ClientDataStream {
  using FlightData = arrow::flight::internal::FlightData;

 public:
  explicit KeepingStream(std::unique_ptr<ClientDataStream> stream) : stream_(std::move(stream)) {}

  bool ReadData(FlightData* data) override {
    const std::lock_guard lock(reading_);
    if (!outcome_) return stream_->ReadData(data);
    if (kept_.empty()) return false;
    *data = std::move(kept_.front());
    kept_.pop_front();
    return true;
  }
  arrow::Result<bool> WriteData(const arrow::flight::FlightPayload& payload) override { return stream_->WriteData(payload); }
  arrow::Status WritesDone() override {
    const std::lock_guard lock(ending_);
    return stream_->WritesDone();
  }
  void TryCancel() override { stream_->TryCancel(); }

 protected:
  arrow::Status DoFinish() override {
    (void)WritesDone();  // If that fails, the outcome says why.
    const std::lock_guard lock(reading_);
    if (outcome_) return *outcome_;
    int64_t bytes = 0;
    for (FlightData data; stream_->ReadData(&data); data = {}) {
      for (const auto& part : {data.metadata, data.app_metadata, data.body}) bytes += part == nullptr ? 1 : part->size();
      if (bytes <= kKeptMax) kept_.push_back(std::move(data));
    }
    // Not by `Finish`, which adds its own words to an error each time.
    struct Exposed : ClientDataStream {
      using ClientDataStream::DoFinish;
    };
    outcome_ = ((*stream_).*&Exposed::DoFinish)();
    if (outcome_->ok() && bytes > kKeptMax) outcome_ = arrow::Status::IOError("more came before the end of the call than is kept unread");
    return *outcome_;
  }

 private:
  static constexpr int64_t kKeptMax = 64 << 20;

  const std::unique_ptr<ClientDataStream> stream_;
  std::mutex ending_;   // of the writes
  std::mutex reading_;  // guards the next
  std::deque<FlightData> kept_;
  std::optional<arrow::Status> outcome_;
};

}  // namespace marble
