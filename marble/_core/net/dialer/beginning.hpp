// A DoGet that another thread can end before its first answer. Arrow waits for that before it gives out anything that could be cancelled.
//
// Ownership: a stream is its reader's. Thread safety: `Cancel` is for any thread, the rest for the one that calls.
#pragma once

#include <memory>
#include <mutex>
#include <utility>

#include "arrow/flight/transport.h"

namespace marble {

class Beginning {
  using Stream = arrow::flight::internal::ClientDataStream;

 public:
  // It is that of this thread's next DoGet.
  static void Expect(const std::shared_ptr<Beginning>& beginning) { expected_ = beginning; }
  // What Arrow is to get in place of the stream of a DoGet.
  static std::unique_ptr<Stream> Adopt(std::unique_ptr<Stream> stream) {
    const auto beginning = std::exchange(expected_, {}).lock();
    if (beginning == nullptr) return stream;
    const std::shared_ptr<Stream> shared = std::move(stream);
    const std::lock_guard lock(beginning->mutex_);
    beginning->stream_ = shared;
    if (beginning->cancelled_) shared->TryCancel();
    return std::make_unique<SharedStream>(shared);
  }

  void Cancel() {
    const std::lock_guard lock(mutex_);
    cancelled_ = true;
    if (const auto stream = stream_.lock()) stream->TryCancel();
  }

 private:
  class SharedStream final : public Stream {
   public:
    explicit SharedStream(std::shared_ptr<Stream> stream) : stream_(std::move(stream)) {}
    bool ReadData(arrow::flight::internal::FlightData* data) override { return stream_->ReadData(data); }
    void TryCancel() override { stream_->TryCancel(); }

   private:
    arrow::Status DoFinish() override { return stream_->Finish(arrow::Status::OK()); }
    const std::shared_ptr<Stream> stream_;
  };

  static inline thread_local std::weak_ptr<Beginning> expected_;
  std::mutex mutex_;
  std::weak_ptr<Stream> stream_;
  bool cancelled_ = false;
};

}  // namespace marble
