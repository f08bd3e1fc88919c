// The file that FrameAppender writes. The simulator and tests inject their own implementation (frame_appender.pxi).
#pragma once

#include <linux/magic.h>
#include <sys/stat.h>
#include <sys/uio.h>
#include <sys/vfs.h>
#include <unistd.h>

#include <cerrno>
#include <cstdint>
#include <cstring>
#include <string>

namespace marble {

// Used by one thread at a time. A method that fails returns the negated errno.
class SegmentFile {
 public:
  SegmentFile() = default;
  SegmentFile(const SegmentFile&) = delete;
  SegmentFile& operator=(const SegmentFile&) = delete;
  virtual ~SegmentFile() = default;

  // Returns the number of bytes written, which may be less than all.
  virtual int64_t Write(const iovec* parts, int count, uint64_t offset) = 0;
  virtual int64_t Truncate(uint64_t size) = 0;
  // Makes all writes and truncations durable.
  virtual int64_t Sync() = 0;
  virtual int64_t Size() = 0;
  // The message for the error that the last call returned.
  virtual std::string Describe(int error) { return std::strerror(error); }
};

// A file of the operating system. Owns the descriptor.
class SystemSegmentFile final : public SegmentFile {
 public:
  explicit SystemSegmentFile(int descriptor) : descriptor_(descriptor), dsync_(HonoursDsync(descriptor)) {}
  ~SystemSegmentFile() override { close(descriptor_); }

  int64_t Write(const iovec* parts, int count, uint64_t offset) override {
    dirty_ |= !dsync_;
    return Checked(pwritev2(descriptor_, parts, count, static_cast<off_t>(offset), dsync_ ? RWF_DSYNC : 0));
  }
  int64_t Truncate(uint64_t size) override {
    dirty_ = true;
    return Checked(ftruncate(descriptor_, static_cast<off_t>(size)));
  }
  int64_t Sync() override {
    if (!dirty_) return 0;
    dirty_ = false;
    return Checked(fdatasync(descriptor_));
  }
  int64_t Size() override {
    struct stat status;
    return fstat(descriptor_, &status) == 0 ? status.st_size : -errno;
  }

 private:
  static int64_t Checked(int64_t result) { return result < 0 ? -errno : result; }

  // On these file systems a write with RWF_DSYNC is as durable as one followed by fdatasync, and saves a system call.
  static bool HonoursDsync(int descriptor) {
    constexpr long kXfs = 0x58465342;
    struct statfs found;
    return fstatfs(descriptor, &found) == 0 &&
           (found.f_type == EXT4_SUPER_MAGIC || found.f_type == kXfs || found.f_type == BTRFS_SUPER_MAGIC);
  }

  const int descriptor_;
  const bool dsync_;
  bool dirty_ = false;
};

}  // namespace marble
