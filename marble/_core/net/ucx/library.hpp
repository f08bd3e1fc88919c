// The part of UCX's library that is used here, found when it is needed: neither marble's wheels nor most machines have it.
//
// Layouts are as UCP's API has them since 1.11, which reads no more of a record than its `mask` names. `tests/transport/ucx_layout.cc`
// compares them with the real headers.
#pragma once

#include <dlfcn.h>
#include <signal.h>

#include <cstdarg>
#include <cstddef>
#include <cstdint>
#include <cstdio>
#include <cstdlib>
#include <string>

#include "arrow/config.h"

namespace marble {

struct Ucx {
  enum Status : int8_t { kOk = 0, kInProgress = 1, kNoResource = -2, kLast = -100 };

  struct ContextParams {
    enum : uint64_t { kFeatures = 1 };
    enum Feature : uint64_t { kWakeup = 1 << 4, kMessages = 1 << 6 };
    uint64_t mask, features;
    char more[112];
  };
  struct WorkerParams {
    enum : uint64_t { kThreads = 1 };
    enum Threads : int { kOneAtATime = 1 };
    uint64_t mask;
    int threads;
    char more[244];
  };
  struct WorkerLimits {
    static constexpr uint64_t kHead = 1 << 3;
    uint64_t mask;
    int threads;
    uint32_t address_flags;
    void* address;
    size_t address_bytes, head_bytes_max;
    char more[88];
  };
  struct EndpointParams {
    enum : uint64_t { kAddress = 1 << 0, kErrors = 1 << 1, kOnError = 1 << 2 };
    enum Errors : int { kOfPeer = 1 };
    uint64_t mask;
    const void* address;
    int errors;
    void (*on_error)(void* data, void* endpoint, Status status);
    void* data;
    char more[112];
  };
  struct HandlerParams {
    enum : uint64_t { kId = 1 << 0, kCall = 1 << 2, kData = 1 << 3 };
    uint64_t mask;
    unsigned id;
    uint32_t flags;
    Status (*call)(void* data, const void* head, size_t head_bytes, void* body, size_t bytes, const void* how);
    void* data;
    char more[32];
  };
  struct Arrival {
    static constexpr uint64_t kElsewhere = 1 << 17;  // The body is still at the other end.
    uint64_t how;
  };
  struct Request {
    enum : uint32_t { kCall = 1 << 1, kData = 1 << 2, kType = 1 << 3, kFlags = 1 << 4 };
    static constexpr uint32_t kForce = 1;  // for `ucp_ep_close_nbx`
    static constexpr uint64_t kParts = 2;  // as `type`: the body consists of iovecs
    uint32_t mask, flags;
    void* request;
    void* call;  // `Sent` or `Fetched`
    uint64_t type;
    void* data;
    char more[120];
  };
  using Sent = void (*)(void* request, Status status, void* data);
  using Fetched = void (*)(void* request, Status status, size_t bytes, void* data);
  struct Ways {
    static constexpr uint64_t kTransports = 1 << 3;
    struct Way {
      const char *transport, *device;
    };
    uint64_t mask;
    char name[32], addresses[256];
    Way* ways;
    unsigned count;
    size_t way_bytes;
    char more[64];
  };

  void (*ucp_get_version)(unsigned* major, unsigned* minor, unsigned* release);
  Status (*ucp_config_read)(const char* prefix, const char* file, void** config);
  Status (*ucp_config_modify)(void* config, const char* name, const char* value);
  void (*ucp_config_release)(void* config);
  Status (*ucp_init_version)(unsigned major, unsigned minor, const ContextParams* params, const void* config, void** context);
  void (*ucp_cleanup)(void* context);
  Status (*ucp_worker_create)(void* context, const WorkerParams* params, void** worker);
  Status (*ucp_worker_query)(void* worker, WorkerLimits* limits);
  void (*ucp_worker_destroy)(void* worker);
  Status (*ucp_worker_get_address)(void* worker, void** address, size_t* bytes);
  void (*ucp_worker_release_address)(void* worker, void* address);
  Status (*ucp_worker_get_efd)(void* worker, int* descriptor);
  unsigned (*ucp_worker_progress)(void* worker);
  Status (*ucp_worker_arm)(void* worker);
  Status (*ucp_worker_signal)(void* worker);
  Status (*ucp_worker_set_am_recv_handler)(void* worker, const HandlerParams* params);
  Status (*ucp_ep_create)(void* worker, const EndpointParams* params, void** endpoint);
  Status (*ucp_ep_query)(void* endpoint, Ways* ways);
  void* (*ucp_ep_close_nbx)(void* endpoint, const Request* request);
  void* (*ucp_am_send_nbx)(void* endpoint, unsigned id, const void* head, size_t head_bytes, const void* body, size_t count, const Request* request);
  void* (*ucp_am_recv_data_nbx)(void* worker, void* body, void* to, size_t bytes, const Request* request);
  void (*ucp_request_free)(void* request);
  const char* (*ucs_status_string)(Status status);

  // What a function that may go on in the background has given: a status, or a request.
  static Status StatusOf(void* given) {
    const auto number = reinterpret_cast<intptr_t>(given);
    return number <= 0 && number >= kLast ? static_cast<Status>(number) : kInProgress;
  }

  // Null if there is none, or one that is too old.
  static const Ucx* Get() {
    static const Ucx* found = Find();
    return found;
  }

 private:
  using Log = int (*)(const char* file, unsigned line, const char* function, int level, const void* component, const char* format, va_list values);

  // The system's comes first: it has verbs, which the wheel lacks.
  static const Ucx* Find() {
    Dl_info arrow{};
    const std::string beside = dladdr(reinterpret_cast<const void*>(&arrow::GetBuildInfo), &arrow) == 0 ? "" : arrow.dli_fname;
    const size_t packages = beside.rfind("/pyarrow/");
    const KeptSignals kept;
    for (const std::string& place : {std::string(), packages == std::string::npos ? "" : beside.substr(0, packages) + "/libucx/lib/"}) {
      void* library = dlopen((place + "libucp.so.0").c_str(), RTLD_NOW | RTLD_LOCAL);
      if (library == nullptr) continue;
      auto* made = new Ucx{};
      bool whole = true;
      const auto find = [&](auto* function, const char* name) {
        *reinterpret_cast<void**>(function) = dlsym(library, name);
        whole &= *function != nullptr;
      };
#define MARBLE_FIND(name) find(&made->name, #name)
      MARBLE_FIND(ucp_get_version), MARBLE_FIND(ucp_config_read), MARBLE_FIND(ucp_config_modify), MARBLE_FIND(ucp_config_release);
      MARBLE_FIND(ucp_init_version), MARBLE_FIND(ucp_cleanup), MARBLE_FIND(ucp_worker_create), MARBLE_FIND(ucp_worker_destroy);
      MARBLE_FIND(ucp_worker_query), MARBLE_FIND(ucp_worker_get_address);
      MARBLE_FIND(ucp_worker_release_address), MARBLE_FIND(ucp_worker_get_efd), MARBLE_FIND(ucp_worker_progress);
      MARBLE_FIND(ucp_worker_arm), MARBLE_FIND(ucp_worker_signal), MARBLE_FIND(ucp_worker_set_am_recv_handler);
      MARBLE_FIND(ucp_ep_create), MARBLE_FIND(ucp_ep_query), MARBLE_FIND(ucp_ep_close_nbx), MARBLE_FIND(ucp_am_send_nbx);
      MARBLE_FIND(ucp_am_recv_data_nbx), MARBLE_FIND(ucp_request_free), MARBLE_FIND(ucs_status_string);
#undef MARBLE_FIND
      void (*push_log)(Log) = nullptr;
      find(&push_log, "ucs_log_push_handler");
      if (whole) {
        // It would write to the standard output, where a program's own words go.
        if (getenv("UCX_LOG_FILE") == nullptr) push_log(SayAside);
        return made;
      }
      delete made;
    }
    return nullptr;
  }
  static int SayAside(const char*, unsigned, const char*, int level, const void*, const char* format, va_list values) {
    char text[512];
    std::vsnprintf(text, sizeof(text), format, values);
    std::fprintf(stderr, "UCX %s: %s\n", level < 2 ? "error" : "warning", text);
    return 0;  // No other is to have it.
  }

  // What the program does at each signal: the library takes some for itself when it is loaded.
  class KeptSignals {
   public:
    KeptSignals() {
      for (int i = 1; i < kCount; ++i) sigaction(i, nullptr, &before_[i]);
    }
    ~KeptSignals() {
      for (int i = 1; i < kCount; ++i) {
        if (i != SIGKILL && i != SIGSTOP) sigaction(i, &before_[i], nullptr);
      }
    }
    KeptSignals(const KeptSignals&) = delete;
    KeptSignals& operator=(const KeptSignals&) = delete;

   private:
    static constexpr int kCount = 32;
    struct sigaction before_[kCount];
  };
};

}  // namespace marble
