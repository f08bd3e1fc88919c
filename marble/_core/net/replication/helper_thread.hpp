// A thread beside that of a stream, for what would keep it from reading the next message.
//
// Ownership: whoever makes it, and asks. It begins when it is first asked, and has done all of it when it ends.
#pragma once

#include <pthread.h>

#include <condition_variable>
#include <cstdint>
#include <functional>
#include <mutex>
#include <system_error>
#include <thread>
#include <utility>

namespace marble {

// Writing fewer bytes to the disk takes hardly longer than waking another thread for it, which a processor would rather spend on others.
constexpr int64_t kBesideBytesMin = 64 << 10;

class HelperThread {
 public:
  // `name`: at most 15 characters.
  HelperThread(const char* name, std::function<void()> work) : name_(name), work_(std::move(work)) {}
  HelperThread(const HelperThread&) = delete;
  ~HelperThread() { End(); }

  // Returns when all that was asked for is done. Nothing may be asked for any more.
  void End() {
    if (!thread_.joinable()) return;
    {
      const std::lock_guard lock(mutex_);
      ends_ = true;
      asked_.notify_one();
    }
    thread_.join();
  }

  // Has the work done once more, beginning after this call; several calls may share a round. `bytes`: what it keeps in memory until then.
  // Waits while that is much. Without a thread left on this machine the caller does the work.
  void Ask(int64_t bytes) {
    if (!thread_.joinable()) {
      try {
        thread_ = std::thread([this] { Run(); });
      } catch (const std::system_error&) {
        return work_();
      }
    }
    std::unique_lock lock(mutex_);
    wanted_ = true;
    waiting_bytes_ += bytes;
    asked_.notify_one();
    done_.wait(lock, [&] { return waiting_bytes_ <= kWaitingBytesMax; });
  }

 private:
  static constexpr int64_t kWaitingBytesMax = 16 << 20;

  void Run() {
    pthread_setname_np(pthread_self(), name_);
    std::unique_lock lock(mutex_);
    while (true) {
      asked_.wait(lock, [&] { return wanted_ || ends_; });
      if (!std::exchange(wanted_, false)) return;
      const int64_t bytes = waiting_bytes_;
      lock.unlock();
      work_();
      lock.lock();
      waiting_bytes_ -= bytes;
      done_.notify_all();
    }
  }

  const char* const name_;
  const std::function<void()> work_;
  std::mutex mutex_;
  std::condition_variable asked_, done_;
  int64_t waiting_bytes_ = 0;
  bool wanted_ = false, ends_ = false;
  std::thread thread_;
};

}  // namespace marble
