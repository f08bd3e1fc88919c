// What carries the messages of one call. Who uses it does not know which kind it is.
//
// Thread safety: one thread sends, one receives, or the same, and any may break the connection off.
#pragma once

#include <sys/uio.h>

#include <chrono>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "arrow/buffer.h"
#include "arrow/result.h"

namespace marble {

// Memory for a frame, of which what comes behind `front` bytes lies aligned.
inline arrow::Result<std::shared_ptr<arrow::Buffer>> AllocateFrame(size_t bytes, size_t front) {
  constexpr size_t kAlignment = 64;
  const auto pad = static_cast<int64_t>((kAlignment - front % kAlignment) % kAlignment);
  ARROW_ASSIGN_OR_RAISE(auto made, arrow::AllocateBuffer(pad + static_cast<int64_t>(bytes)));
  return arrow::SliceMutableBuffer(std::shared_ptr<arrow::Buffer>(std::move(made)), pad, static_cast<int64_t>(bytes));
}

// What its sender is told of a frame that is too large.
inline std::string TooLarge(size_t bytes, int64_t bytes_max) {
  return "a message of " + std::to_string(bytes) + " bytes: " + std::to_string(bytes_max) + " at most; send smaller batches";
}

class MessageLink {
 public:
  enum Kind : uint8_t {
    kMessage = 0,
    kEnd = 1,   // Nothing follows. A server's has the call's outcome.
    kWords = 2  // what is said before the first message
  };

  virtual ~MessageLink() = default;

  // Sends a frame that consists of `parts`, of which the last ones, behind `front` bytes, had better lie aligned. False: it did not leave.
  virtual bool Send(Kind kind, std::vector<iovec> parts, size_t front) = 0;
  bool Send(Kind kind, std::string_view text) { return Send(kind, {{const_cast<char*>(text.data()), text.size()}}, 0); }
  // Waits for the next frame. Null: none comes, for the reason in `trouble`.
  virtual std::shared_ptr<arrow::Buffer> Receive(Kind* kind) = 0;
  // Whether `Receive` would find something, or the end.
  virtual bool HasInput() const = 0;
  // Whether it would not wait, as far as is known without asking the system. For who receives.
  virtual bool HasFrame() = 0;
  // Whether the other end has gone, for any thread.
  virtual bool IsBroken() const = 0;
  // Sends no more, and reads on without use, until the other end has gone, or for so long.
  virtual void Finish(std::chrono::milliseconds time) = 0;
  // Ends it at once, whoever waits in it.
  virtual void Break() = 0;

  // Nothing is waited for after `end`; whether it was too late then.
  virtual void ReadUntil(std::chrono::steady_clock::time_point end) = 0;
  virtual bool late() const = 0;
  // Who sends and gets nothing off waits for so long at most, from now on; 0: for ever.
  virtual void LimitWrites(int milliseconds) = 0;
  // Whether the other end has taken nothing for as long as `LimitWrites` says.
  virtual bool unread() const = 0;
  // What who receives has met with, and what of it the other end did wrong.
  virtual const std::string& trouble() const = 0;
  virtual const std::string& refusal() const = 0;
};

}  // namespace marble
