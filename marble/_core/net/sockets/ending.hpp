// How a call on a plain socket ended, so that its client raises what the server's handler did.
#pragma once

#include <cstdlib>
#include <memory>
#include <optional>
#include <string>
#include <utility>

#include "arrow/flight/transport.h"
#include "arrow/flight/types.h"
#include "net/sockets/texts.hpp"

namespace marble {

namespace fl = arrow::flight;

// The error of who sends what may not be sent. `why` has neither quotes nor backslashes. `reason`: see marble.errors.Reason.
inline arrow::Status Misuse(const std::string& why, const std::string& reason = "") {
  const std::string more = reason.empty() ? "" : ", \"reason\": \"" + reason + "\"";
  return fl::MakeFlightError(fl::FlightStatusCode::Failed, why, "{\"code\": \"usage\", \"message\": \"" + why + "\"" + more + "}");
}

inline std::string EncodeEnding(const arrow::Status& status) {
  const auto plain = fl::internal::TransportStatus::FromStatus(status);
  const auto flight = fl::FlightStatusDetail::UnwrapStatus(status);
  return Joined({std::to_string(static_cast<int>(plain.code)), plain.message, std::to_string(static_cast<int>(status.code())),
                 status.message(), status.detail() == nullptr ? "" : status.detail()->ToString(), flight == nullptr ? "" : flight->extra_info()});
}

inline arrow::Status DecodeEnding(std::string_view encoded) {
  using Code = fl::TransportStatusCode;
  const Texts said = Split(encoded);
  if (said.size() < 6) return fl::internal::TransportStatus{Code::kInternal, "the other end ended the call in a way that cannot be read"}.ToStatus();
  const auto code = static_cast<Code>(std::atoi(said[0].c_str()));
  if (code == Code::kOk) return arrow::Status::OK();
  const arrow::Status plain = fl::internal::TransportStatus{code, said[1]}.ToStatus();
  const auto some = [](const std::string& text) { return text.empty() ? std::nullopt : std::optional(text); };
  return fl::internal::ReconstructStatus(said[2], plain, some(said[3]), some(said[4]), some(said[5]), fl::FlightStatusDetail::UnwrapStatus(plain));
}

}  // namespace marble
