// For LD_PRELOAD: while SYNCS_HANG names a link to a directory, no sync of a file in there ends.
#include <dlfcn.h>
#include <sys/uio.h>
#include <unistd.h>

#include <cstdlib>
#include <string>

namespace {

std::string TargetOf(const std::string& link) {
  char path[4096];
  const ssize_t bytes = readlink(link.c_str(), path, sizeof(path));
  return std::string(path, bytes < 0 ? 0 : bytes);
}

bool Hangs(int file) {
  const std::string directory = TargetOf(std::getenv("SYNCS_HANG"));
  return !directory.empty() && TargetOf("/proc/self/fd/" + std::to_string(file)).find(directory) == 0;
}

template <typename Function>
Function* AfterHanging(int file, Function*, const char* name) {
  while (Hangs(file)) usleep(10'000);
  return reinterpret_cast<Function*>(dlsym(RTLD_NEXT, name));
}

}  // namespace

extern "C" {
int fsync(int file) { return AfterHanging(file, fsync, "fsync")(file); }
int fdatasync(int file) { return AfterHanging(file, fdatasync, "fdatasync")(file); }
ssize_t pwritev64v2(int file, const iovec* parts, int count, off64_t at, int flags) {
  return AfterHanging(file, pwritev64v2, "pwritev64v2")(file, parts, count, at, flags);
}
ssize_t pwritev2(int file, const iovec* parts, int count, off_t at, int flags) { return pwritev64v2(file, parts, count, at, flags); }
}
