// What Arrow's Flight server does not let Python set, put between the server and gRPC. See _gate.pyx for the rules.
#pragma once

#include <cerrno>
#include <chrono>
#include <cstdint>
#include <memory>
#include <mutex>
#include <string>
#include <utility>
#include <vector>

#include "net/sockets/server.hpp"
#include "net/ucx/link.hpp"
#include "arrow/flight/transport.h"
#include "arrow/flight/transport_server.h"
#include "arrow/util/uri.h"
#include "net/port/gate_builder.hpp"
#include "net/port/gate_messages.hpp"
#include "net/port/gate_state.hpp"
#include "net/port/gate_timers.hpp"

namespace marble {

// Of what is no error of Flight, as that something is not implemented, pyarrow sends a traceback along, with the paths of this machine.
inline Status Plain(const Status& status) {
  const bool traced = status.detail() != nullptr && std::string(status.detail()->type_id()) == "arrow::py::PythonErrorDetail";
  return traced ? Status(status.code(), status.message()) : status;
}

class PlainResults final : public fl::ResultStream {
 public:
  explicit PlainResults(std::unique_ptr<fl::ResultStream> results) : results_(std::move(results)) {}
  Result<std::unique_ptr<fl::Result>> Next() override {
    auto next = results_->Next();
    if (!next.ok()) return Plain(next.status());
    return next;
  }

 private:
  const std::unique_ptr<fl::ResultStream> results_;
};

// What the client is told when its call has ended with `status`.
inline Status Told(Status status, const Filter* filter) {
  return filter == nullptr || filter->violation().empty() ? Plain(status) : Misuse(filter->violation());
}

// The stream of a call on a plain socket, looked at as those of gRPC are.
class FilteredStream final : public fl::internal::ServerDataStream {
 public:
  FilteredStream(fl::internal::ServerDataStream* inner, GateState* state) : inner_(inner), filter_(inner, state) {}
  bool ReadData(fl::internal::FlightData* data) override { return filter_.ReadData(data); }
  Result<bool> WriteData(const fl::FlightPayload& payload) override { return inner_->WriteData(payload); }
  Status WritesDone() override { return inner_->WritesDone(); }
  const Filter* filter() const { return &filter_; }

 private:
  fl::internal::ServerDataStream* const inner_;
  Filter filter_;
};

// -- the server in between ----------------------------------------------------------------------------------------------------

// Hands every call on to `base`, with readers that look before they unpack.
class Gate final : public fl::FlightServerBase {
 public:
  Gate(fl::FlightServerBase* base, std::shared_ptr<GateState> state) : base_(base), state_(std::move(state)) {}

  Status ListFlights(const fl::ServerCallContext& context, const fl::Criteria* criteria,
                     std::unique_ptr<fl::FlightListing>* listings) override {
    return Plain(base_->ListFlights(context, criteria, listings));
  }
  Status GetFlightInfo(const fl::ServerCallContext& context, const fl::FlightDescriptor& request,
                       std::unique_ptr<fl::FlightInfo>* info) override {
    return Plain(base_->GetFlightInfo(context, request, info));
  }
  Status PollFlightInfo(const fl::ServerCallContext& context, const fl::FlightDescriptor& request,
                        std::unique_ptr<fl::PollInfo>* info) override {
    return Plain(base_->PollFlightInfo(context, request, info));
  }
  Status GetSchema(const fl::ServerCallContext& context, const fl::FlightDescriptor& request,
                   std::unique_ptr<fl::SchemaResult>* schema) override {
    return Plain(base_->GetSchema(context, request, schema));
  }
  Status DoGet(const fl::ServerCallContext& context, const fl::Ticket& request,
               std::unique_ptr<fl::FlightDataStream>* stream) override {
    ARROW_RETURN_NOT_OK(Plain(base_->DoGet(context, request, stream)));
    if (*stream != nullptr) *stream = std::make_unique<TimedStream>(std::move(*stream), state_, context.peer());
    return Status::OK();
  }
  Status DoAction(const fl::ServerCallContext& context, const fl::Action& action,
                  std::unique_ptr<fl::ResultStream>* result) override {
    if (action.type == SocketOffer::kAction) return TellSockets(context, action, result);
    ARROW_RETURN_NOT_OK(Plain(base_->DoAction(context, action, result)));
    if (*result != nullptr) *result = std::make_unique<PlainResults>(std::move(*result));
    return Status::OK();
  }
  Status ListActions(const fl::ServerCallContext& context, std::vector<fl::ActionType>* actions) override {
    return base_->ListActions(context, actions);
  }
  Status DoPut(const fl::ServerCallContext& context, std::unique_ptr<fl::FlightMessageReader> reader,
               std::unique_ptr<fl::FlightMetadataWriter> writer) override {
    ARROW_ASSIGN_OR_RAISE(const auto filter, Watch(reader.get()));
    // Its acks are not timed: most clients write on without reading them.
    return Told(base_->DoPut(context, std::move(reader), std::move(writer)), filter.get());
  }
  Status DoExchange(const fl::ServerCallContext& context, std::unique_ptr<fl::FlightMessageReader> reader,
                    std::unique_ptr<fl::FlightMessageWriter> writer) override {
    ARROW_ASSIGN_OR_RAISE(const auto filter, Watch(reader.get()));
    auto timed = std::make_unique<TimedMessageWriter>(std::move(writer), state_, context.peer());
    return Told(base_->DoExchange(context, std::move(reader), std::move(timed)), filter.get());
  }

 private:
  // Who comes through a proxy, or a relay that a test cuts, is to stay there.
  Status TellSockets(const fl::ServerCallContext& context, const fl::Action& action, std::unique_ptr<fl::ResultStream>* result) {
    SocketOffer offer;
    const std::string ends = action.body == nullptr ? "" : " " + action.body->ToString() + " ";
    const std::lock_guard<std::mutex> lock(state_->mutex);
    if (state_->sockets == nullptr) {
      offer.why = state_->no_sockets;
    } else if (ends.find(" " + context.peer() + " ") == std::string::npos) {
      offer.why = "a proxy or a translated address stands in between";
    } else {
      offer = state_->sockets->OfferTo(context.peer_identity());
      offer.client = context.peer();
    }
    *result = std::make_unique<fl::SimpleResultStream>(std::vector<fl::Result>{fl::Result(arrow::Buffer::FromString(offer.Encode()))});
    return Status::OK();
  }
  // The reader is freed inside the call that it is given to, so the filter, which the caller holds, outlives it.
  Result<std::unique_ptr<Filter>> Watch(fl::FlightMessageReader* reader) {
    errno = 0;
    fl::internal::TransportDataStream** stream = FindStream(reader);
    const int64_t first = stream == nullptr ? -1 : FirstHeaderBytes(stream);
    if (first < 0 && (errno == EMFILE || errno == ENFILE)) {
      // It takes two to look at the reader, and no call gets past unseen.
      return fl::MakeFlightError(fl::FlightStatusCode::Unavailable, "the node has no file descriptors left: raise its `ulimit -n`");
    }
    state_->reader.store(first < 0 ? -1 : 1);
    if (stream == nullptr) return std::unique_ptr<Filter>();
    auto filter = std::make_unique<Filter>(*stream, state_.get());
    filter->TakesSchema(first);
    if (!filter->violation().empty()) return Misuse(filter->violation());
    *stream = filter.get();
    return filter;
  }

  fl::FlightServerBase* base_;
  std::shared_ptr<GateState> state_;
};

// Flight's own gRPC transport with a gate before it. Its URI is Flight's, but for the scheme and the gate's number behind it.
class GateTransport final : public fl::internal::ServerTransport {
 public:
  using fl::internal::ServerTransport::ServerTransport;
  ~GateTransport() override {
    if (sockets_ == nullptr) return;
    const std::lock_guard<std::mutex> lock(state_->mutex);
    state_->sockets = nullptr;
  }

  Status Init(const fl::FlightServerOptions& options, const arrow::util::Uri& uri) override {
    std::string text = uri.ToString();
    const size_t scheme = text.find("://");
    const size_t query = text.find("?gate=");
    if (scheme == std::string::npos || query == std::string::npos) return Status::Invalid("not the location of a gate: ", text);
    const auto state = FindGate(std::stoll(text.substr(query + 6)));
    if (state == nullptr) return Status::Invalid("there is no such gate: ", text);
    const std::string inner_scheme = text.substr(0, scheme) == "marble+tls" ? "grpc+tls" : "grpc";
    const std::string inner_text = inner_scheme + text.substr(scheme, query - scheme);
    gate_ = std::make_unique<Gate>(base_, state);
    ARROW_ASSIGN_OR_RAISE(inner_, fl::internal::GetDefaultTransportRegistry()->MakeServer(inner_scheme, gate_.get(), memory_manager_));
    fl::FlightServerOptions inner_options = options;
    inner_options.builder_hook = [state](void* builder) { state->builder.store(SetBuilder(builder, *state) ? 1 : -1); };
    arrow::util::Uri inner_uri;
    ARROW_RETURN_NOT_OK(inner_uri.Parse(inner_text));
    state_ = state;
    // Before gRPC listens: who asks too early would do without them for a while.
    if (state->tcp_sockets) OpenSockets(options, uri.host(), inner_scheme == "grpc+tls");
    return inner_->Init(inner_options, inner_uri);
  }
  Status Shutdown() override { return Shutdown(std::chrono::system_clock::now() + std::chrono::hours(24 * 365)); }
  Status Shutdown(const std::chrono::system_clock::time_point& deadline) override {
    if (sockets_ != nullptr) sockets_->Close();
    const Status status = inner_->Shutdown(deadline);
    if (sockets_ != nullptr) sockets_->Shutdown(deadline);
    std::shared_ptr<UcxWorker> ucx;
    const std::lock_guard lock(keeping_);
    ucx_.swap(ucx);
    return status;
  }
  Status Wait() override { return inner_->Wait(); }
  fl::Location location() const override { return inner_->location(); }

 private:
  SocketServer::Lift LiftFor(const std::string& host, bool tls) {
    if (state_->ucx == "off") return {"", "", nullptr};
    if (tls) return {"", "streams are encrypted, which UCX cannot do", nullptr};
    const bool rdma = state_->ucx == "auto";
    if (rdma && !HasRdma()) return {"", "the node has no device for RDMA", nullptr};
    std::string why;
    const UcxReach reach = rdma ? UcxReach::kRdma : ReachAt(host);
    ucx_ = UcxWorker::Get(reach, &why);
    if (ucx_ == nullptr) return {"", "of the node: " + why, nullptr};
    return {state_->ucx, "", [reach, bytes_max = state_->message_bytes_max](const auto& socket, const Texts& words) {
              return UcxLink::Accept(socket, reach, words, bytes_max);
            }};
  }
  // Without them everybody goes on over gRPC.
  void OpenSockets(const fl::FlightServerOptions& options, const std::string& host, bool tls) {
    auto sockets = std::make_unique<SocketServer>(
        SocketServer::Limits{tls, state_->message_bytes_max, state_->slow_reader_ms, &state_->slow_readers}, options.middleware,
        [this](const fl::ServerCallContext& context, const fl::Ticket* ticket, fl::internal::ServerDataStream* stream) {
          if (ticket != nullptr) return Plain(DoGet(context, *ticket, stream));
          FilteredStream filtered(stream, state_.get());
          return Told(DoExchange(context, &filtered), filtered.filter());
        },
        LiftFor(host, tls));
    const Status listens = sockets->Listen(host, state_->unix_sockets);
    const std::lock_guard<std::mutex> lock(state_->mutex);
    if (!listens.ok()) {
      state_->no_sockets = listens.message();
      return;
    }
    sockets_ = std::move(sockets);
    state_->sockets = sockets_.get();
  }

  std::shared_ptr<GateState> state_;
  std::mutex keeping_;              // guards the next: two may shut down at once
  std::shared_ptr<UcxWorker> ucx_;  // or it would begin anew for each call
  std::unique_ptr<Gate> gate_;
  std::unique_ptr<fl::internal::ServerTransport> inner_;  // goes first: its calls use the gate
  std::unique_ptr<SocketServer> sockets_;
};

inline Status RegisterGates() {
  auto* registry = fl::internal::GetDefaultTransportRegistry();
  for (const char* scheme : {"marble", "marble+tls"}) {
    ARROW_RETURN_NOT_OK(registry->RegisterServer(
        scheme, [](fl::FlightServerBase* base, std::shared_ptr<arrow::MemoryManager> manager) -> Result<std::unique_ptr<fl::internal::ServerTransport>> {
          return std::make_unique<GateTransport>(base, std::move(manager));
        }));
  }
  return Status::OK();
}

inline void AddGate(int64_t id, int64_t message_bytes_max, int64_t unpacked_bytes_max, int64_t schema_bytes_max, bool reuse_port,
                    int slow_reader_ms, const std::string& sockets, const std::string& ucx) {
  auto state = std::make_shared<GateState>();
  state->message_bytes_max = message_bytes_max;
  state->unpacked_bytes_max = unpacked_bytes_max;
  state->schema_bytes_max = schema_bytes_max;
  state->reuse_port = reuse_port;
  state->slow_reader_ms = slow_reader_ms;
  state->tcp_sockets = sockets != "off";
  state->unix_sockets = sockets == "auto";
  state->ucx = ucx;
  const std::lock_guard<std::mutex> lock(GatesMutex());
  Gates()[id] = std::move(state);
}

inline void DropGate(int64_t id) {
  const std::lock_guard<std::mutex> lock(GatesMutex());
  Gates().erase(id);
}

// Refused messages, whether builder and reader were those that we know, and clients of plain sockets that were dropped. Zeros for a gate that is not there.
inline void AskGate(int64_t id, int64_t* refused, int* builder, int* reader, int64_t* slow_readers) {
  const auto state = FindGate(id);
  *refused = state == nullptr ? 0 : state->refused.load();
  *builder = state == nullptr ? 0 : state->builder.load();
  *reader = state == nullptr ? 0 : state->reader.load();
  *slow_readers = state == nullptr ? 0 : state->slow_readers.load();
}

// Where the plain sockets of this server are: a port of TCP and the name of a Unix socket, "" for what is not there.
inline std::pair<std::string, std::string> SocketsOf(int64_t id) {
  const auto state = FindGate(id);
  if (state == nullptr) return {};
  const std::lock_guard<std::mutex> lock(state->mutex);
  if (state->sockets == nullptr) return {};
  return {state->sockets->places().port, state->sockets->places().unix_name};
}

// Breaks off the calls on plain sockets of a server that waits for their end.
inline void BreakSockets(int64_t id) {
  const auto state = FindGate(id);
  if (state == nullptr) return;
  const std::lock_guard<std::mutex> lock(state->mutex);
  if (state->sockets != nullptr) state->sockets->Break();
}

// Who has kept a write waiting for longer than `seconds`, as gRPC names them.
inline std::vector<std::string> SlowPeers(int64_t id, double seconds) {
  std::vector<std::string> peers;
  const auto state = FindGate(id);
  if (state == nullptr) return peers;
  const int64_t before = NowNs() - static_cast<int64_t>(seconds * 1e9);
  const std::lock_guard<std::mutex> lock(state->mutex);
  for (const Writing* writing : state->writings) {
    const int64_t since = writing->since_ns.load();
    if (since != 0 && since < before) peers.push_back(writing->peer);
  }
  return peers;
}

}  // namespace marble
