// This process's end of UCX: its address, the ways to other processes, and the thread that waits for all of them.
//
// Owner: all who have it from `Get`, which makes it for the first. It ends with the last, or with the program; a forked child has one of its
// own. Its thread, "marble-ucx", sleeps on a descriptor of UCX's and on the sockets beside which calls run.
// Thread safety: all of it. UCX is for one thread at a time, who has `mutex_`; whoever that is gets its calls back.
// Invariants:
//  1. `Send` returns when UCX needs the parts no more: where nobody answers, that is after the way was given up.
//  2. Where UCX broke off, no call begins for `kPause`.
//  3. No other process can stop it for long. All write into one queue of its shared memory, where nothing gets past a place that somebody has taken and
//     not filled: then UCX's worker is replaced, and all calls break off, unless other ways keep it busy.
#pragma once

#include <pthread.h>
#include <sched.h>
#include <sys/epoll.h>
#include <sys/eventfd.h>
#include <sys/random.h>
#include <sys/uio.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <chrono>
#include <condition_variable>
#include <cstdlib>
#include <cstring>
#include <map>
#include <memory>
#include <mutex>
#include <string>
#include <system_error>
#include <thread>
#include <unordered_map>
#include <utility>
#include <vector>

#include "net/ucx/channel.hpp"
#include "net/ucx/library.hpp"
#include "net/ucx/reach.hpp"

#define XXH_INLINE_ALL
#include "arrow/vendored/xxhash/xxhash.h"

namespace marble {

class UcxWorker {
 public:
  using Clock = UcxChannel::Clock;
  enum Kind : uint8_t { kAsk = 16, kHere = 17, kTaken = 18, kGone = 19 };  // beside those of `MessageLink`

  // What stands before a frame. What of that is short may follow, since UCX fetches only one run of bytes without a copy.
  struct Head {
    uint64_t channel;  // of who gets it
    uint64_t number;   // of the frame; for `kTaken` how much was, for `kGone` the checksum of its sender's address
    uint8_t kind;
    uint8_t front;  // as in a frame on a socket
    uint16_t begins;  // So many of the bytes behind this stand before the body, the others after it.
    uint32_t unused;
  };
  static_assert(sizeof(Head) == 24);

  // The way to another process.
  struct Peer {
    UcxWorker* worker;
    std::string address;
    void* endpoint = nullptr;  // null: it was given up
  };
  // A call's ends.
  struct Line {
    std::shared_ptr<UcxChannel> channel;
    std::shared_ptr<Peer> peer{};
    uint64_t theirs = 0;  // the channel there
  };

  // Null, and why, if there is no such UCX here.
  static std::shared_ptr<UcxWorker> Get(UcxReach reach, std::string* why) {
    Workers& all = *All();
    const std::lock_guard lock(all.mutex);
    if (all.over) {
      *why = "the program ends";
      return nullptr;
    }
    if (auto found = all.used[reach].lock()) return found;
    const Ucx* ucx = Ucx::Get();
    if (ucx == nullptr) {
      *why = "there is no libucp.so.0 here";
      return nullptr;
    }
    if (!HasDescriptors()) {
      *why = "too few descriptors are free for UCX: raise `ulimit -n`";
      return nullptr;
    }
    auto worker = std::unique_ptr<UcxWorker>(new UcxWorker(*ucx));
    const Ucx::Status status = worker->Begin(reach);
    if (status != Ucx::kOk) {
      *why = std::string("UCX does not begin") + (reach == UcxReach::kRdma ? " with RDMA: " : ": ") + ucx->ucs_status_string(status);
      worker->End();
      return nullptr;
    }
    [[maybe_unused]] static const int at_exit = std::atexit(EndAll);  // Only now, so that it comes before what UCX does then.
    all.running.push_back(worker.get());
    std::shared_ptr<UcxWorker> made(worker.release(), Release);
    all.used[reach] = made;
    return made;
  }
  // How long whoever waits for a frame asks for it again and again before he sleeps, in microseconds: it comes sooner, for his processor.
  inline static std::atomic<int64_t> spin_us = 0;

  std::string address() {
    const Turn turn(this);
    return address_;
  }
  static uint64_t ChecksumOf(const std::string& address) { return XXH3_64bits(address.data(), address.size()); }
  // Whether this is a forked child's copy, which is of no use.
  bool IsElsewhere() const { return getpid() != process_; }

  // Frames for this number reach `channel` from now on. It ends when the other end of `lifeline`, a socket, has gone.
  uint64_t Open(const std::shared_ptr<UcxChannel>& channel, int lifeline) {
    uint64_t number = 0;
    while (number == 0 && getrandom(&number, sizeof(number), 0) != sizeof(number)) continue;
    const Turn turn(this);
    lines_[number].channel = channel;
    epoll_event event{EPOLLRDHUP | EPOLLONESHOT, {}};
    event.data.u64 = number;
    epoll_ctl(waits_, EPOLL_CTL_ADD, lifeline, &event);
    return number;
  }
  void Close(uint64_t number, int lifeline) {
    const Turn turn(this);
    lines_.erase(number);
    epoll_ctl(waits_, EPOLL_CTL_DEL, lifeline, nullptr);
  }
  // Joins line `number` to channel `theirs` of the process at `address`. An error says why that is not possible.
  arrow::Result<Line> Join(uint64_t number, const std::string& address, uint64_t theirs) {
    const Turn turn(this);
    if (ending_) return arrow::Status::IOError("the program ends");
    const auto shunned = shunned_.find(address);
    if (shunned != shunned_.end() && Clock::now() < shunned->second) return arrow::Status::IOError("UCX broke off there a moment ago");
    auto& peer = peers_[address];
    if (peer == nullptr) {
      auto made = std::make_shared<Peer>(Peer{this, address});
      Ucx::EndpointParams params{};
      params.mask = Ucx::EndpointParams::kAddress | Ucx::EndpointParams::kErrors | Ucx::EndpointParams::kOnError;
      params.address = address.data();
      params.errors = Ucx::EndpointParams::kOfPeer;
      params.on_error = [](void* data, void*, Ucx::Status) {
        auto* failed = static_cast<Peer*>(data);
        failed->worker->Lose(failed);
      };
      params.data = made.get();
      const Ucx::Status status = ucx_.ucp_ep_create(worker_, &params, &made->endpoint);
      if (status != Ucx::kOk) {
        peers_.erase(address);
        return arrow::Status::IOError("UCX finds no way there: ", ucx_.ucs_status_string(status));
      }
      peer = std::move(made);
    }
    Line& line = lines_[number];
    line.peer = peer;
    line.theirs = theirs;
    return line;
  }
  // Lets no call begin there for a while.
  void Shun(const std::string& address) {
    const Turn turn(this);
    ShunLocked(address);
  }
  // What UCX has chosen for this way, as "rc_mlx5 on mlx5_0:1"; "" from versions that do not say it.
  std::string DescribeWay(const Peer& peer) {
    const Turn turn(this);
    Ucx::Ways::Way chosen[8] = {};
    Ucx::Ways ways{};
    ways.mask = Ucx::Ways::kTransports;
    ways.ways = chosen;
    ways.count = std::size(chosen);
    ways.way_bytes = sizeof(chosen[0]);
    if (ending_ || peer.endpoint == nullptr || ucx_.ucp_ep_query(peer.endpoint, &ways) != Ucx::kOk || chosen[0].transport == nullptr) return "";
    return std::string(chosen[0].transport) + " on " + chosen[0].device;
  }

  // Looks for something for `channel` again and again, for `spin_us` at most, in the place of the thread.
  void SpinFor(const UcxChannel& channel) {
    ++spinning_;
    bool found = channel.HasInput();
    for (const auto end = Clock::now() + std::chrono::microseconds(spin_us); !found && Clock::now() < end; found = channel.HasInput()) {
      {
        const Turn turn(this);
        if (!ending_) has_stepped_ |= ucx_.ucp_worker_progress(worker_) != 0;
      }
      sched_yield();  // The other end may need this processor to answer.
    }
    // Who has found something will soon be back, or the thread sees that he is not.
    if (--spinning_ == 0 && !found) spun_.notify_one();
  }
  // Sends what needs no answer, from wherever.
  void Say(const Line& line, Kind kind, uint64_t number) {
    const Turn turn(this);
    SayLocked(line, kind, number);
  }
  // One at a time for a line. False: it did not leave; at `end` at the latest that is so.
  bool Send(const Line& line, Head head, const std::vector<iovec>& parts, size_t bytes, Clock::time_point end) {
    // The longest part is the body, if the others fit behind the head; else all that is short becomes one run, and the rest stays apart.
    const auto longest = std::max_element(parts.begin(), parts.end(), [](const iovec& a, const iovec& b) { return a.iov_len < b.iov_len; });
    uint8_t beside[sizeof(Head) + kBesideMax], joined[kJoinMax];
    const bool joins = bytes <= kJoinMax, splits = !joins && sizeof(head) + bytes - longest->iov_len <= head_bytes_max_;
    uint8_t* to = joins ? joined : beside + sizeof(head);
    for (auto part = parts.begin(); (joins || splits) && part != parts.end(); ++part) {
      if (joins || part != longest) to = std::copy_n(static_cast<const uint8_t*>(part->iov_base), part->iov_len, to);
      if (splits && part == longest) head.begins = static_cast<uint16_t>(to - beside - sizeof(head));
    }
    std::memcpy(beside, &head, sizeof(head));
    const void* body = joins ? joined : splits ? longest->iov_base : parts.data();
    const size_t count = joins ? bytes : splits ? longest->iov_len : parts.size(), head_bytes = splits ? to - beside : sizeof(head);
    Ucx::Request request{};
    request.mask = Ucx::Request::kCall | Ucx::Request::kData;
    if (!joins && !splits) request.mask |= Ucx::Request::kType;
    request.type = Ucx::Request::kParts;
    request.data = line.channel.get();
    request.call = reinterpret_cast<void*>(static_cast<Ucx::Sent>([](void* done, Ucx::Status status, void* data) {
      Ucx::Get()->ucp_request_free(done);
      static_cast<UcxChannel*>(data)->Left(status == Ucx::kOk);
    }));
    {
      const Turn turn(this);
      if (ending_ || line.peer->endpoint == nullptr) return false;
      line.channel->Leaves();
      void* given = ucx_.ucp_am_send_nbx(line.peer->endpoint, kId, beside, head_bytes, body, count, &request);
      const Ucx::Status status = Ucx::StatusOf(given);
      if (status != Ucx::kInProgress) return status == Ucx::kOk;
      ucx_.ucp_worker_signal(worker_);
      spun_.notify_one();
    }
    if (line.channel->AwaitLeft(end, false)) return line.channel->left_well();
    // The other process takes what it does not want, too, and quickly, if it lives.
    if (!line.channel->AwaitLeft(Clock::now() + kGrace, true)) {
      {
        const Turn turn(this);
        GiveUp(line.peer.get());
        if (!ending_) ucx_.ucp_worker_signal(worker_);
      }
      line.channel->AwaitLeft(UcxChannel::kNever, true);
    }
    return false;
  }

 private:
  static constexpr unsigned kId = 77, kTurns = 64, kShmVersion = 18;
  static constexpr size_t kJoinMax = 8 << 10, kBesideMax = 8 << 10, kShunnedMax = 4096;
  static constexpr std::chrono::seconds kGrace{1}, kPause{60};
  // Turns of the thread in which UCX does nothing and will not let it sleep: after so many it naps in each, and after so many more UCX is stuck.
  static constexpr unsigned kSpins = 100, kNaps = 250;
  static constexpr std::chrono::milliseconds kNap{1};
  static constexpr std::chrono::milliseconds kLook{10};  // how late a thread that does not sleep notices the end of a socket
  static constexpr size_t kDescriptors = 64;  // UCX takes some for each interface

  // Has `mutex_`, for others than the thread, which would seldom let anybody in while much comes.
  class Turn {
   public:
    explicit Turn(UcxWorker* worker) : worker_(worker) {
      ++worker->wanted_;
      worker->mutex_.lock();
      --worker->wanted_;
    }
    ~Turn() { worker_->mutex_.unlock(); }
    Turn(const Turn&) = delete;
    Turn& operator=(const Turn&) = delete;

   private:
    UcxWorker* const worker_;
  };

  // Those of this process. They begin and end under `mutex`, so that the program's end waits for that.
  struct Workers {
    std::mutex mutex;
    std::map<UcxReach, std::weak_ptr<UcxWorker>> used;
    std::vector<UcxWorker*> running;
    bool over = false;
  };
  // Never freed: threads may still call when the program ends, and a forked child may find the parent's locked.
  static Workers*& All() {
    static Workers* all = [] {
      pthread_atfork(nullptr, nullptr, [] { All() = new Workers; });
      return new Workers;
    }();
    return all;
  }
  static void Release(UcxWorker* worker) {
    if (worker->IsElsewhere()) return;  // Its thread is the parent's, and so is all that it would close.
    const std::lock_guard lock(All()->mutex);
    if (std::erase(All()->running, worker) != 0) worker->End();
    delete worker;
  }
  static void EndAll() {
    const std::lock_guard lock(All()->mutex);
    All()->over = true;
    for (UcxWorker* each : std::exchange(All()->running, {})) each->End();
  }

  explicit UcxWorker(const Ucx& ucx) : ucx_(ucx) {}

  // UCX aborts the program if they run out while it begins.
  static bool HasDescriptors() {
    std::vector<int> taken;
    for (int made = 0; taken.size() < kDescriptors && (made = eventfd(0, EFD_CLOEXEC)) >= 0;) taken.push_back(made);
    for (const int each : taken) close(each);
    return taken.size() == kDescriptors;
  }
  Ucx::Status Begin(UcxReach reach) {
    const bool rdma = reach == UcxReach::kRdma;
    void* config = nullptr;
    Ucx::Status status = ucx_.ucp_config_read(nullptr, nullptr, &config);
    if (status != Ucx::kOk) return status;
    unsigned major = 0, minor = 0, release = 0;
    ucx_.ucp_get_version(&major, &minor, &release);
    if (getenv("UCX_TLS") == nullptr) {
      ucx_.ucp_config_modify(config, "TLS", TransportsFor(reach));
      // It would warn of each transport in that list that this machine lacks.
      ucx_.ucp_config_modify(config, "WARN_INVALID_CONFIG", "n");
    }
    if (reach == UcxReach::kLoopback && getenv("UCX_NET_DEVICES") == nullptr) ucx_.ucp_config_modify(config, "NET_DEVICES", "lo");
    // Shared memory is used only if UCX may notice there that the other end has gone.
    if (!rdma && minor >= kShmVersion) ucx_.ucp_config_modify(config, "POSIX_ERROR_HANDLING", "y");
    Ucx::ContextParams params{};
    params.mask = Ucx::ContextParams::kFeatures;
    params.features = Ucx::ContextParams::kMessages | Ucx::ContextParams::kWakeup;
    status = ucx_.ucp_init_version(1, 11, &params, config, &context_);
    ucx_.ucp_config_release(config);
    if (status != Ucx::kOk) return status;
    waits_ = epoll_create1(EPOLL_CLOEXEC);
    status = waits_ < 0 ? Ucx::kNoResource : MakeWorker();
    if (status != Ucx::kOk) return status;
    try {
      thread_ = std::thread([this] {
        pthread_setname_np(pthread_self(), "marble-ucx");
        Run();
      });
    } catch (const std::system_error&) {
      return Ucx::kNoResource;
    }
    return status;
  }
  // One that takes the place of `worker_`, if all goes well.
  Ucx::Status MakeWorker() {
    void *worker = nullptr, *address = nullptr;
    Ucx::WorkerParams how{};
    how.mask = Ucx::WorkerParams::kThreads;
    how.threads = Ucx::WorkerParams::kOneAtATime;
    Ucx::Status status = ucx_.ucp_worker_create(context_, &how, &worker);
    if (status != Ucx::kOk) return status;
    Ucx::HandlerParams handler{};
    handler.mask = Ucx::HandlerParams::kId | Ucx::HandlerParams::kCall | Ucx::HandlerParams::kData;
    handler.id = kId;
    handler.call = Hear;
    handler.data = this;
    Ucx::WorkerLimits limits{};
    limits.mask = Ucx::WorkerLimits::kHead;
    int descriptor = -1;
    size_t bytes = 0;
    epoll_event event{EPOLLIN, {}};
    status = ucx_.ucp_worker_set_am_recv_handler(worker, &handler);
    if (status == Ucx::kOk) status = ucx_.ucp_worker_query(worker, &limits);
    if (status == Ucx::kOk) status = ucx_.ucp_worker_get_efd(worker, &descriptor);
    if (status == Ucx::kOk && epoll_ctl(waits_, EPOLL_CTL_ADD, descriptor, &event) != 0) status = Ucx::kNoResource;
    if (status == Ucx::kOk) status = ucx_.ucp_worker_get_address(worker, &address, &bytes);
    if (status != Ucx::kOk) {
      ucx_.ucp_worker_destroy(worker);
      return status;
    }
    if (worker_ != nullptr) {
      epoll_ctl(waits_, EPOLL_CTL_DEL, descriptor_, nullptr);  // A forked child's copy would keep it there.
      ucx_.ucp_worker_destroy(worker_);
    }
    worker_ = worker;
    descriptor_ = descriptor;
    head_bytes_max_ = std::min(limits.head_bytes_max, sizeof(Head) + kBesideMax);
    address_.assign(static_cast<const char*>(address), bytes);
    ucx_.ucp_worker_release_address(worker, address);
    return status;
  }
  // Also of what `Begin` has left unfinished.
  void End() {
    if (thread_.joinable()) Stop();
    // UCX has a thread of its own, which must not meet the end of its library.
    const Turn turn(this);
    if (worker_ != nullptr) {
      GiveUpAll();
      ucx_.ucp_worker_destroy(worker_);
    }
    if (context_ != nullptr) ucx_.ucp_cleanup(context_);
    if (waits_ >= 0) close(std::exchange(waits_, -1));
  }
  void Stop() {
    {
      const Turn turn(this);
      SayGone();
      ending_ = true;
      ucx_.ucp_worker_signal(worker_);
      spun_.notify_one();
    }
    thread_.join();
  }

  void Run() {
    Clock::time_point next_look{};
    for (unsigned in_vain = 0;;) {
      bool sleeps = false;
      {
        std::unique_lock lock(mutex_);
        if (ending_) return;
        if (in_vain > kSpins + kNaps) {
          Renew();
          in_vain = 0;
        }
        const unsigned steps = Progress();
        for (const Peer* peer : std::exchange(failed_, {})) GiveUp(peer);
        if (steps == 0 && spinning_ > 0) spun_.wait_for(lock, std::min<Clock::duration>(std::chrono::microseconds(spin_us), kLook));
        const bool arms = steps == 0 && spinning_ == 0;
        sleeps = arms && ucx_.ucp_worker_arm(worker_) == Ucx::kOk;
        in_vain = sleeps || std::exchange(has_stepped_, false) ? 0 : in_vain + arms;
      }
      if (!sleeps && in_vain > kSpins) std::this_thread::sleep_for(kNap);
      // Others may keep it awake for good, by spinning or sending.
      if (sleeps || Clock::now() >= next_look) {
        LookAtSockets(sleeps);
        next_look = Clock::now() + kLook;
      } else if (wanted_ > 0) {
        sched_yield();
      }
    }
  }
  // Ends the lines whose sockets have ended. It sleeps first if UCX is `armed`: else its descriptor says nothing.
  void LookAtSockets(bool armed) {
    epoll_event events[16];
    const int count = epoll_wait(waits_, events, std::size(events), armed ? -1 : 0);
    const std::lock_guard lock(mutex_);
    for (int i = 0; i < count; ++i) {
      const auto gone = lines_.find(events[i].data.u64);
      if (gone != lines_.end()) gone->second.channel->End("Connection reset by the other end");
    }
  }

  // The rest is for who has `mutex_`.

  // Lets UCX do what it has to, for a while. Returns how often it had something.
  unsigned Progress() {
    unsigned steps = 0;
    while (steps < kTurns && ucx_.ucp_worker_progress(worker_) != 0) ++steps;
    has_stepped_ |= steps > 0;
    return steps;
  }
  // Over shared memory the others would keep their ways here for as long as this process lives.
  void SayGone() {
    for (const auto& [address, peer] : peers_) SayLocked(Line{nullptr, peer}, kGone, ChecksumOf(address_));
  }
  void GiveUpAll() {
    Progress();
    while (!peers_.empty()) GiveUp(peers_.begin()->second.get());
    Progress();
  }
  // Keeps invariant 3. If there is no other worker to be had, this comes again.
  void Renew() {
    for (const auto& [number, line] : lines_) line.channel->End("UCX was stuck: a process has died or stopped while it wrote into shared memory");
    SayGone();
    GiveUpAll();
    if (!HasDescriptors() || MakeWorker() != Ucx::kOk) return;
    for (const auto& [number, line] : lines_) line.channel->Left(false);
    failed_.clear();
    shunned_.clear();  // It was not their fault.
  }
  // Has the thread give `peer` up: within a call back from UCX that cannot be done.
  void Lose(const Peer* peer) {
    failed_.push_back(peer);
    ucx_.ucp_worker_signal(worker_);
  }
  // Ends all that goes to `gone`: what waits to leave does so now, without effect.
  void GiveUp(const Peer* gone) {
    const auto found = std::find_if(peers_.begin(), peers_.end(), [&](const auto& each) { return each.second.get() == gone; });
    if (found == peers_.end()) return;
    const std::shared_ptr<Peer> peer = found->second;
    peers_.erase(found);
    for (const auto& [number, line] : lines_) {
      if (line.peer == peer) line.channel->End("UCX broke off");
    }
    ShunLocked(peer->address);
    Ucx::Request request{};
    request.mask = Ucx::Request::kCall | Ucx::Request::kData | Ucx::Request::kFlags;
    request.flags = Ucx::Request::kForce;
    request.data = new std::shared_ptr<Peer>(peer);  // UCX may still speak of it
    request.call = reinterpret_cast<void*>(static_cast<Ucx::Sent>([](void* done, Ucx::Status, void* data) {
      Ucx::Get()->ucp_request_free(done);
      delete static_cast<std::shared_ptr<Peer>*>(data);
    }));
    void* given = ucx_.ucp_ep_close_nbx(std::exchange(peer->endpoint, nullptr), &request);
    if (Ucx::StatusOf(given) != Ucx::kInProgress) delete static_cast<std::shared_ptr<Peer>*>(request.data);
  }
  void ShunLocked(const std::string& address) {
    const auto now = Clock::now();
    std::erase_if(shunned_, [&](const auto& each) { return each.second < now; });
    if (shunned_.size() < kShunnedMax) shunned_[address] = now + kPause;
  }
  void SayLocked(const Line& line, uint8_t kind, uint64_t number) {
    if (ending_ || line.peer == nullptr || line.peer->endpoint == nullptr) return;
    auto* head = new Head{line.theirs, number, kind, 0, 0, 0};
    Ucx::Request request{};
    request.mask = Ucx::Request::kCall | Ucx::Request::kData;
    request.data = head;
    request.call = reinterpret_cast<void*>(static_cast<Ucx::Sent>([](void* done, Ucx::Status, void* data) {
      Ucx::Get()->ucp_request_free(done);
      delete static_cast<Head*>(data);
    }));
    void* given = ucx_.ucp_am_send_nbx(line.peer->endpoint, kId, head, sizeof(*head), nullptr, 0, &request);
    if (Ucx::StatusOf(given) == Ucx::kInProgress) {
      ucx_.ucp_worker_signal(worker_);
    } else {
      delete head;
    }
  }

  // A body that is to be fetched, and where it goes.
  struct Fetch {
    std::shared_ptr<UcxChannel> channel;
    uint64_t number;
    std::shared_ptr<arrow::Buffer> to;
  };

  static Ucx::Status Hear(void* data, const void* head_bytes, size_t head_size, void* body, size_t bytes, const void* how) {
    auto* self = static_cast<UcxWorker*>(data);
    Head head;
    if (head_size < sizeof(head)) return Ucx::kOk;
    std::memcpy(&head, head_bytes, sizeof(head));
    const size_t beside = head_size - sizeof(head), begins = std::min<size_t>(head.begins, beside);
    if (head.kind == kGone) {
      for (const auto& [address, peer] : self->peers_) {
        if (ChecksumOf(address) == head.number) self->Lose(peer.get());
      }
      return Ucx::kOk;
    }
    const auto found = self->lines_.find(head.channel);
    if (found == self->lines_.end()) return Ucx::kOk;  // The call has ended here.
    const Line& line = found->second;
    if (head.kind == kAsk) self->SayLocked(line, kHere, 0);
    if (head.kind == kHere) line.channel->Greet();
    if (head.kind == kTaken) line.channel->Taken(head.number);
    if (head.kind >= kAsk) return Ucx::kOk;
    auto to = line.channel->Expect(head.number, head.kind, beside + bytes, head.front);
    if (to == nullptr) return Ucx::kOk;
    const uint8_t* more = static_cast<const uint8_t*>(head_bytes) + sizeof(head);
    uint8_t* place = std::copy_n(more, begins, to->mutable_data());
    std::copy_n(more + begins, beside - begins, place + bytes);
    if ((static_cast<const Ucx::Arrival*>(how)->how & Ucx::Arrival::kElsewhere) == 0) {
      std::memcpy(place, body, bytes);
      line.channel->Arrived(head.number);
      return Ucx::kOk;
    }
    Ucx::Request request{};
    request.mask = Ucx::Request::kCall | Ucx::Request::kData;
    auto* fetch = new Fetch{line.channel, head.number, std::move(to)};
    request.data = fetch;
    request.call = reinterpret_cast<void*>(static_cast<Ucx::Fetched>([](void* done, Ucx::Status status, size_t, void* data) {
      Ucx::Get()->ucp_request_free(done);
      Settle(static_cast<Fetch*>(data), status);
    }));
    const Ucx::Status status = Ucx::StatusOf(self->ucx_.ucp_am_recv_data_nbx(self->worker_, body, place, bytes, &request));
    if (status != Ucx::kInProgress) Settle(fetch, status);
    return Ucx::kInProgress;
  }
  static void Settle(Fetch* fetch, Ucx::Status status) {
    if (status == Ucx::kOk) {
      fetch->channel->Arrived(fetch->number);
    } else {
      fetch->channel->End(std::string("UCX broke off: ") + Ucx::Get()->ucs_status_string(status));
    }
    delete fetch;
  }

  const Ucx& ucx_;
  const pid_t process_ = getpid();
  int waits_ = -1;
  std::atomic<size_t> head_bytes_max_ = 0;
  std::thread thread_;
  std::atomic<int> wanted_ = 0, spinning_ = 0;
  std::condition_variable spun_;
  std::mutex mutex_;  // guards all below, and UCX
  void *context_ = nullptr, *worker_ = nullptr;
  int descriptor_ = -1;  // this and the next are of `worker_`
  std::string address_;
  bool ending_ = false, has_stepped_ = false;
  std::map<std::string, std::shared_ptr<Peer>> peers_;  // by address
  std::vector<const Peer*> failed_;                     // which UCX has lost
  std::map<std::string, Clock::time_point> shunned_;    // by address: until when
  std::unordered_map<uint64_t, Line> lines_;            // by the numbers of this end
};

inline void SpinUcx(int64_t microseconds) { UcxWorker::spin_us = microseconds; }

}  // namespace marble
