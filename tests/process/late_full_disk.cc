// For LD_PRELOAD: the first write of more than 100,000 bytes with several parts goes into the file, and then fails for lack of space. So it is
// where the sync within a write finds that out.
#include <dlfcn.h>
#include <sys/uio.h>

#include <atomic>
#include <cerrno>

extern "C" {
ssize_t pwritev64v2(int file, const iovec* parts, int count, off64_t at, int flags) {
  static std::atomic<bool> has_failed = false;
  const ssize_t written = reinterpret_cast<decltype(&pwritev64v2)>(dlsym(RTLD_NEXT, "pwritev64v2"))(file, parts, count, at, flags);
  if (count < 2 || parts[0].iov_len <= 100'000 || has_failed.exchange(true)) return written;
  errno = ENOSPC;
  return -1;
}
ssize_t pwritev2(int file, const iovec* parts, int count, off_t at, int flags) { return pwritev64v2(file, parts, count, at, flags); }
}
