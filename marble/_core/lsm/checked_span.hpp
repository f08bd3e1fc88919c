// Bytes of a mapping that were sound once, and are looked at again: the system may drop their pages, and read them from the disk anew.
//
// Ownership: borrows the bytes. Thread safety: `IsSound` is for any thread.
#pragma once

#include "lsm/sstable_format.hpp"

#include <atomic>
#include <cstdint>

namespace marble {

class CheckedSpan {
 public:
  // They are sound in `epoch`.
  void Set(const uint8_t* bytes, uint64_t size, uint64_t epoch) noexcept {
    bytes_ = bytes;
    size_ = size;
    checksum_ = ChecksumOf(bytes, size);
    epoch_ = epoch;
  }
  void Set(const CheckedSpan& other) noexcept {
    bytes_ = other.bytes_;
    size_ = other.size_;
    checksum_ = other.checksum_;
    epoch_ = other.epoch_.load();
  }

  // Whether they are what they were. Once found so, they count as that for all of `epoch`.
  bool IsSound(uint64_t epoch) const noexcept {
    if (epoch_.load(std::memory_order_relaxed) == epoch) [[likely]] return true;
    if (ChecksumOf(bytes_, size_) != checksum_) return false;
    epoch_.store(epoch, std::memory_order_relaxed);
    return true;
  }

 private:
  const uint8_t* bytes_ = nullptr;
  uint64_t size_ = 0, checksum_ = 0;
  mutable std::atomic<uint64_t> epoch_{0};
};

}  // namespace marble
