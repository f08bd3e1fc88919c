// A transport for Arrow's Flight client whose streams take plain sockets where the server has them. All else is left to Arrow's own.
//
// Ownership and thread safety: as Arrow's registry of transports has them (arrow/flight/transport.h).
#pragma once

#include <atomic>
#include <memory>
#include <mutex>
#include <set>
#include <string>
#include <system_error>
#include <utility>
#include <variant>
#include <vector>

#include "net/sockets/flight_messages.hpp"
#include "arrow/flight/client.h"
#include "arrow/flight/client_auth.h"
#include "arrow/flight/client_middleware.h"
#include "arrow/flight/transport.h"
#include "arrow/util/uri.h"
#include "net/dialer/asking.hpp"
#include "net/dialer/beginning.hpp"
#include "net/dialer/socket_places.hpp"

namespace marble {

namespace fl = arrow::flight;

class SocketStream final : public fl::internal::ClientDataStream {
 public:
  explicit SocketStream(std::unique_ptr<SocketCall> call) : call_(std::move(call)) {}
  ~SocketStream() override { call_->Cancel(); }

  bool ReadData(fl::internal::FlightData* data) override {
    const std::lock_guard lock(reading_);
    auto message = garbled_ ? nullptr : call_->Receive();
    if (message == nullptr) return false;
    garbled_ = !ReadFlightData(std::move(message), data);
    if (garbled_) call_->Cancel();
    return !garbled_;
  }

  arrow::Result<bool> WriteData(const fl::FlightPayload& payload) override {
    return SendFlightData(payload, [this](std::vector<iovec> parts, size_t front) { return call_->Send(std::move(parts), front); });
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
    while (call_->Receive() != nullptr) continue;
    if (garbled_) return arrow::Status::IOError("the other end sent a message that cannot be read");
    const std::lock_guard cancelling(cancelling_);
    if (cancelled_) return fl::internal::TransportStatus{fl::TransportStatusCode::kCancelled, "the call was cancelled"}.ToStatus();
    return call_->Outcome();
  }

 private:
  const std::unique_ptr<SocketCall> call_;
  std::mutex cancelling_;   // Who reads is woken before `Cancel` says whether it has ended the call.
  bool cancelled_ = false;  // by its caller
  std::mutex reading_;
  bool garbled_ = false;
};

// Arrow's own client, but for streams.
class PromptClient final : public fl::internal::ClientTransport {
 public:
  PromptClient(std::string scheme, std::unique_ptr<fl::internal::ClientTransport> others) : scheme_(std::move(scheme)), others_(std::move(others)) {}

  arrow::Status Init(const fl::FlightClientOptions& options, const fl::Location&, const arrow::util::Uri& uri) override {
    place_ = {uri.host(), uri.port_text()};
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
      return fl::internal::TransportStatus{fl::TransportStatusCode::kUnavailable, "can't start new thread"}.ToStatus();
    }
  }
  arrow::Status Close() override {
    const std::lock_guard lock(keeping_);
    kept_.clear();
    return others_ == nullptr ? arrow::Status::OK() : others_->Close();
  }

  arrow::Status DoExchange(const fl::FlightCallOptions& options, std::unique_ptr<fl::internal::ClientDataStream>* stream) override {
    ARROW_ASSIGN_OR_RAISE(*stream, OverSocket(options, {SocketCall::kExchange, "", HeadersOf(options, fl::FlightMethod::DoExchange)}));
    if (*stream == nullptr) ARROW_RETURN_NOT_OK(others_->DoExchange(options, stream));
    *stream = std::make_unique<ListedStream>(std::move(*stream), place_.host, place_.port, SocketPlaces::Own());
    return arrow::Status::OK();
  }
  arrow::Status DoGet(const fl::FlightCallOptions& options, const fl::Ticket& ticket, std::unique_ptr<fl::internal::ClientDataStream>* stream) override {
    ARROW_ASSIGN_OR_RAISE(*stream, OverSocket(options, {SocketCall::kGet, ticket.ticket, HeadersOf(options, fl::FlightMethod::DoGet)}));
    if (*stream == nullptr) ARROW_RETURN_NOT_OK(others_->DoGet(options, ticket, stream));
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
  using CallHeaders = std::vector<std::pair<std::string, std::string>>;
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
  // Null: gRPC is to carry it.
  arrow::Result<std::unique_ptr<fl::internal::ClientDataStream>> OverSocket(const fl::FlightCallOptions& options, const SocketCall::Request& request) {
    const auto ask = [&](std::chrono::milliseconds time) {
      fl::FlightCallOptions question;
      question.headers = options.headers;
      // The first one may have to wait for the connection, which has a time of its own.
      question.timeout = asked_.exchange(true) || options.timeout.count() > 0 ? time : time + std::chrono::milliseconds(place_.connect_ms);
      return AskForSockets(others_.get(), question, place_.port, tls_);
    };
    const auto timeout = std::chrono::duration_cast<std::chrono::milliseconds>(options.timeout);
    ARROW_ASSIGN_OR_RAISE(auto call, SocketPlaces::Get().Open(place_, ask, request, timeout));
    if (call == nullptr) return nullptr;
    return std::make_unique<SocketStream>(std::move(call));
  }

  const std::string scheme_;
  std::unique_ptr<fl::internal::ClientTransport> others_;
  CallPlace place_;
  std::mutex keeping_;  // guards the next
  std::set<std::shared_ptr<void>> kept_;
  bool tls_ = false;
  std::atomic<bool> asked_ = false;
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
