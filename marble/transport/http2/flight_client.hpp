// A transport for Arrow's Flight client in which the answers of a stream come at once: over plain sockets where the server has
// them, else over gRPC, to whose servers it is a client like any other.
//
// Ownership and thread safety: as Arrow's registry of transports has them (arrow/flight/transport.h).
#pragma once

#include <deque>
#include <memory>
#include <mutex>
#include <set>
#include <string>
#include <system_error>
#include <utility>
#include <variant>
#include <vector>

#include "../sockets/flight_messages.hpp"
#include "arrow/flight/client.h"
#include "arrow/flight/client_auth.h"
#include "arrow/flight/client_middleware.h"
#include "arrow/flight/transport.h"
#include "arrow/util/uri.h"
#include "beginning.hpp"
#include "call.hpp"
#include "grpc_exchange.hpp"
#include "socket_places.hpp"

namespace marble {

namespace fl = arrow::flight;

class ExchangeStream final : public fl::internal::ClientDataStream {
 public:
  explicit ExchangeStream(std::unique_ptr<Exchange> call) : call_(std::move(call)) {}
  ~ExchangeStream() override { call_->Cancel(); }

  bool ReadData(fl::internal::FlightData* data) override {
    const std::lock_guard lock(reading_);
    auto message = Next();
    if (message == nullptr) return false;
    garbled_ = !ReadFlightData(std::move(message), data);
    if (garbled_) call_->Cancel();
    return !garbled_;
  }

  arrow::Result<bool> WriteData(const fl::FlightPayload& payload) override {
    ARROW_ASSIGN_OR_RAISE(const auto message, FlightParts::Of(payload));
    return call_->Send(message.parts);
  }
  arrow::Status WritesDone() override {
    call_->FinishSending();
    return arrow::Status::OK();
  }
  void TryCancel() override {
    const std::lock_guard lock(cancelling_);
    if (call_->Cancel()) cancelled_ = true;
  }

 protected:
  arrow::Status DoFinish() override {
    call_->FinishSending();
    const std::lock_guard lock(reading_);
    // Arrow asks for the end after a write that came too late, too: who reads still wants what had come before.
    while (auto message = call_->Receive()) {
      kept_bytes_ += message->size();
      if (kept_bytes_ <= kKeptMax) kept_.push_back(std::move(message));
    }
    if (garbled_) return arrow::Status::IOError("the other end sent a message that cannot be read");
    const std::lock_guard cancelling(cancelling_);
    if (cancelled_) return fl::internal::TransportStatus{fl::TransportStatusCode::kCancelled, "the call was cancelled"}.ToStatus();
    return call_->Outcome();
  }

 private:
  static constexpr int64_t kKeptMax = 64 << 20;

  // The next message, also of those that came before `DoFinish`. Null: there is none, or it was too much to keep.
  std::shared_ptr<arrow::Buffer> Next() {
    if (kept_.empty()) {
      garbled_ |= kept_bytes_ > kKeptMax;
      return garbled_ ? nullptr : call_->Receive();
    }
    auto message = std::move(kept_.front());
    kept_.pop_front();
    return message;
  }

  const std::unique_ptr<Exchange> call_;
  std::mutex cancelling_;   // Who reads is woken before `Cancel` says whether it has ended the call.
  bool cancelled_ = false;  // by its caller
  std::mutex reading_;
  bool garbled_ = false;
  std::deque<std::shared_ptr<arrow::Buffer>> kept_;  // They came before the end, and nobody has read them.
  int64_t kept_bytes_ = 0;
};

// Arrow's own client, but for streams.
class PromptClient final : public fl::internal::ClientTransport {
 public:
  PromptClient(std::string scheme, std::unique_ptr<fl::internal::ClientTransport> others) : scheme_(std::move(scheme)), others_(std::move(others)) {}

  arrow::Status Init(const fl::FlightClientOptions& options, const fl::Location&, const arrow::util::Uri& uri) override {
    place_ = {uri.host(), uri.port_text(), "/arrow.flight.protocol.FlightService/DoExchange"};
    place_.keep = [this](std::shared_ptr<void> used) {
      const std::lock_guard lock(keeping_);
      kept_.insert(std::move(used));
    };
    tls_ = uri.scheme() == scheme_ + "+tls";
    if (tls_) {
      place_.identity = Joined({options.tls_root_certs, options.override_hostname, options.cert_chain, options.disable_server_verification ? "any" : ""});
    }
    middleware_ = options.middleware;
    for (const auto& [name, value] : options.generic_options) {
      const int* number = std::get_if<int>(&value);
      if (number == nullptr) continue;
      // What these are for gRPC, see marble/transport/wire/channel.py.
      if (name == "grpc.min_reconnect_backoff_ms") place_.connect_ms = *number;
      if (name == "grpc.keepalive_timeout_ms") place_.unacknowledged_ms = *number;
    }
    const std::string text = uri.ToString(), theirs = (tls_ ? "grpc+tls" : "grpc") + text.substr(text.find("://"));
    arrow::util::Uri parsed;
    ARROW_RETURN_NOT_OK(parsed.Parse(theirs));
    ARROW_ASSIGN_OR_RAISE(const auto place, fl::Location::Parse(theirs));
    try {
      return others_->Init(options, place, parsed);
    } catch (const std::system_error&) {
      // Arrow starts a thread for each client, and pyarrow lets this end the process. So would closing what is left of that client.
      (void)others_.release();
      return Unavailable(arrow::Status::IOError("can't start new thread"));
    }
  }
  arrow::Status Close() override {
    const std::lock_guard lock(keeping_);
    kept_.clear();
    return others_ == nullptr ? arrow::Status::OK() : others_->Close();
  }

  arrow::Status DoExchange(const fl::FlightCallOptions& options, std::unique_ptr<fl::internal::ClientDataStream>* stream) override {
    ARROW_RETURN_NOT_OK(BeginExchange(options, stream));
    *stream = std::make_unique<ListedStream>(std::move(*stream), place_.host, place_.port, SocketPlaces::Own());
    return arrow::Status::OK();
  }
  arrow::Status DoGet(const fl::FlightCallOptions& options, const fl::Ticket& ticket, std::unique_ptr<fl::internal::ClientDataStream>* stream) override {
    const CallHeaders headers = HeadersOf(options, fl::FlightMethod::DoGet);
    ARROW_ASSIGN_OR_RAISE(auto call, OverSocket(options, {SocketCall::kGet, ticket.ticket, headers}));
    if (call == nullptr) {
      ARROW_RETURN_NOT_OK(others_->DoGet(options, ticket, stream));
    } else {
      *stream = std::make_unique<ExchangeStream>(std::move(call));
    }
    *stream = Beginning::Adopt(std::move(*stream));
    return arrow::Status::OK();
  }

  arrow::Status Authenticate(const fl::FlightCallOptions& options, std::unique_ptr<fl::ClientAuthHandler> handler) override {
    return others_->Authenticate(options, std::move(handler));
  }
  arrow::Result<std::pair<std::string, std::string>> AuthenticateBasicToken(const fl::FlightCallOptions& options, const std::string& user,
                                                                            const std::string& password) override {
    return others_->AuthenticateBasicToken(options, user, password);
  }
  arrow::Status DoAction(const fl::FlightCallOptions& options, const fl::Action& action, std::unique_ptr<fl::ResultStream>* results) override {
    return others_->DoAction(options, action, results);
  }
  arrow::Status ListActions(const fl::FlightCallOptions& options, std::vector<fl::ActionType>* actions) override {
    return others_->ListActions(options, actions);
  }
  arrow::Status GetFlightInfo(const fl::FlightCallOptions& options, const fl::FlightDescriptor& descriptor,
                              std::unique_ptr<fl::FlightInfo>* info) override {
    return others_->GetFlightInfo(options, descriptor, info);
  }
  void GetFlightInfoAsync(const fl::FlightCallOptions& options, const fl::FlightDescriptor& descriptor,
                          std::shared_ptr<fl::AsyncListener<fl::FlightInfo>> listener) override {
    others_->GetFlightInfoAsync(options, descriptor, std::move(listener));
  }
  arrow::Status PollFlightInfo(const fl::FlightCallOptions& options, const fl::FlightDescriptor& descriptor,
                               std::unique_ptr<fl::PollInfo>* info) override {
    return others_->PollFlightInfo(options, descriptor, info);
  }
  arrow::Result<std::unique_ptr<fl::SchemaResult>> GetSchema(const fl::FlightCallOptions& options, const fl::FlightDescriptor& descriptor) override {
    return others_->GetSchema(options, descriptor);
  }
  arrow::Status ListFlights(const fl::FlightCallOptions& options, const fl::Criteria& criteria, std::unique_ptr<fl::FlightListing>* listing) override {
    return others_->ListFlights(options, criteria, listing);
  }
  arrow::Status DoPut(const fl::FlightCallOptions& options, std::unique_ptr<fl::internal::ClientDataStream>* stream) override {
    return others_->DoPut(options, stream);
  }
  arrow::Status CheckAsyncSupport() const override { return others_->CheckAsyncSupport(); }

 private:
  struct Added final : fl::AddCallHeaders {
    void AddHeader(const std::string& name, const std::string& value) override { headers.emplace_back(name, value); }
    CallHeaders headers;
  };

  CallHeaders HeadersOf(const fl::FlightCallOptions& options, fl::FlightMethod method) const {
    Added added;
    for (const auto& [name, value] : options.headers) added.AddHeader(name, value);
    for (const auto& factory : middleware_) {
      std::unique_ptr<fl::ClientMiddleware> each;
      factory->StartCall({method}, &each);
      if (each != nullptr) each->SendingHeaders(&added);
    }
    return added.headers;
  }
  arrow::Status BeginExchange(const fl::FlightCallOptions& options, std::unique_ptr<fl::internal::ClientDataStream>* stream) {
    const CallHeaders headers = HeadersOf(options, fl::FlightMethod::DoExchange);
    ARROW_ASSIGN_OR_RAISE(auto call, OverSocket(options, {SocketCall::kExchange, "", headers}));
    if (call == nullptr && (tls_ || options.timeout.count() > 0)) return others_->DoExchange(options, stream);
    if (call == nullptr) {
      auto over_grpc = GrpcCall::Open(place_, ForGrpc(headers));
      if (!over_grpc.ok()) return Unavailable(over_grpc.status());
      call = std::make_unique<GrpcExchange>(std::move(*over_grpc));
    }
    *stream = std::make_unique<ExchangeStream>(std::move(call));
    return arrow::Status::OK();
  }
  // Null: gRPC is to carry it.
  arrow::Result<std::unique_ptr<Exchange>> OverSocket(const fl::FlightCallOptions& options, const SocketCall::Request& request) const {
    const auto through = [&](const CallPlace& place, const CallHeaders&, std::chrono::milliseconds time, bool* says) {
      return AskThrough(others_.get(), options, place.port, time, says);
    };
    const Ask ask = tls_ ? Ask(through) : Ask(AskPlainly);
    auto call = SocketPlaces::Get().Open(place_, ask, request, std::chrono::duration_cast<std::chrono::milliseconds>(options.timeout));
    if (!call.ok()) return Unavailable(call.status());
    return call;
  }
  static arrow::Status Unavailable(const arrow::Status& why) {
    return fl::internal::TransportStatus{fl::TransportStatusCode::kUnavailable, why.message()}.ToStatus();
  }

  const std::string scheme_;
  std::unique_ptr<fl::internal::ClientTransport> others_;
  CallPlace place_;
  std::mutex keeping_;  // guards the next
  std::set<std::shared_ptr<void>> kept_;
  bool tls_ = false;
  std::vector<std::shared_ptr<fl::ClientMiddlewareFactory>> middleware_;
};

inline arrow::Status RegisterPromptClient(const std::string& scheme) {
  auto* registry = fl::internal::GetDefaultTransportRegistry();
  for (const std::string tls : {"", "+tls"}) {
    ARROW_RETURN_NOT_OK(registry->RegisterClient(scheme + tls, [=]() -> arrow::Result<std::unique_ptr<fl::internal::ClientTransport>> {
      ARROW_ASSIGN_OR_RAISE(auto others, registry->MakeClient("grpc" + tls));
      return std::make_unique<PromptClient>(scheme, std::move(others));
    }));
  }
  return arrow::Status::OK();
}

}  // namespace marble
