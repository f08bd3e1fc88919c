// What carries each exchange that this process has open. Two to one node can differ: each takes what it finds when it begins.
//
// Thread safety: all of it.
#pragma once

#include <unistd.h>

#include <atomic>
#include <map>
#include <memory>
#include <mutex>
#include <string>
#include <utility>
#include <vector>

#include "net/dialer/last_words.hpp"

namespace marble {

struct Way {
  // "unix", "tcp" or "grpc", and why nothing quicker, or "ucx", and what it uses. All empty if nobody has called there.
  std::string carrier, why;
};

// An exchange whose way is known for as long as it is open.
class ListedStream final : public KeepingStream {
 public:
  ListedStream(std::unique_ptr<ClientDataStream> stream, const std::string& host, const std::string& port, Way way)
      : KeepingStream(std::move(stream)) {
    const std::lock_guard lock(List().mutex);
    entry_ = List().ways.emplace(Node{host, port}, std::move(way));
  }
  ~ListedStream() override { Unlist(); }

  static std::vector<Way> To(const std::string& host, const std::string& port) {
    const std::lock_guard lock(List().mutex);
    std::vector<Way> found;
    for (auto [each, end] = List().ways.equal_range({host, port}); each != end; ++each) found.push_back(each->second);
    return found;
  }

  void TryCancel() override {
    Unlist();
    KeepingStream::TryCancel();
  }

 private:
  using Node = std::pair<std::string, std::string>;
  struct Open {
    std::mutex mutex;
    std::multimap<Node, Way> ways;
  };
  static Open& List() {
    static auto* open = new Open;  // Threads may still call when the program ends.
    return *open;
  }

  arrow::Status DoFinish() override {
    Unlist();
    return KeepingStream::DoFinish();
  }
  void Unlist() {
    // In a forked child the lock may be held by a thread that is not there.
    if (!listed_.exchange(false) || getpid() != process_) return;
    const std::lock_guard lock(List().mutex);
    List().ways.erase(entry_);
  }

  const pid_t process_ = getpid();
  std::multimap<Node, Way>::iterator entry_;
  std::atomic<bool> listed_ = true;
};

}  // namespace marble
