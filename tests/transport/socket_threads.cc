// One thread sends on a call, another receives, a third cancels: for the compiler's sanitizers. See tests/core/test_sanitized.py.
// The server gives each message back. By turns the calls go over plain sockets, encrypted ones, and UCX.

#include <sys/socket.h>

#include <cstdio>
#include <cstdlib>
#include <thread>

#include "net/ucx/link.hpp"
#include "net/sockets/socket_call.hpp"
#include "net/sockets/tickets.hpp"

using namespace marble;

namespace {

constexpr int kMessages = 300;
enum Way { kPlain, kEncrypted, kUcx, kWays };

void Check(bool good, const char* what) {
  if (good) return;
  std::fprintf(stderr, "%s\n", what);
  std::abort();
}

void Serve(int end, SocketTickets* tickets, Way way) {
  const auto socket = std::make_shared<MessageSocket>(end, 1 << 20);
  std::shared_ptr<MessageLink> link = socket;
  std::string said;
  if (way == kEncrypted) Check(socket->EncryptFor(tickets, &said) && tickets->IdentityOf(said) == "who", "nobody greets");
  if (way == kUcx) {
    Check(socket->Hear(&said, 1 << 20), "nobody asks for UCX");
    link = UcxLink::Accept(socket, UcxReach::kLoopback, Split(said), 1 << 20);
    Check(link != nullptr, "UCX is not there for the server");
  }
  MessageLink::Kind kind{};
  while (const auto message = link->Receive(&kind)) {
    if (kind != MessageLink::kMessage || !link->Send(kind, std::string_view(*message))) break;
  }
  link->Send(MessageLink::kEnd, EncodeEnding(arrow::Status::OK()));
  link->Finish(std::chrono::seconds(5));
}

void Play(int round) {
  int ends[2];
  Check(socketpair(AF_UNIX, SOCK_STREAM, 0, ends) == 0, "no sockets");
  SocketTickets tickets;
  const auto way = static_cast<Way>(round % kWays);
  const bool cancelled = round / kWays % 2 == 1;
  UcxWorker::spin_us = round / kWays > 1 ? 100 : 0;
  const auto [name, key] = tickets.Make("who");
  std::thread server(Serve, ends[1], &tickets, way);
  auto socket = std::make_shared<MessageSocket>(ends[0], 1 << 20);
  if (way == kEncrypted) Check(socket->EncryptAs(name, key), "no TLS");
  std::shared_ptr<MessageLink> link = socket;
  if (way == kUcx) {
    std::string why;
    link = UcxLink::Offer(socket, UcxReach::kLoopback, 1 << 20, std::chrono::steady_clock::now() + std::chrono::seconds(30), &why);
    Check(link != nullptr, why.c_str());
  }
  SocketCall call(std::move(link));
  std::thread sender([&] {
    for (int i = 0; i < kMessages; ++i) {
      std::string text(i * 331 % 50'000 + 3, static_cast<char>('a' + i % 26)), head = "<", end = ">";
      if (!call.Send({{head.data(), head.size()}, {text.data(), text.size()}, {end.data(), end.size()}}, head.size())) return;
    }
    call.FinishSending();
  });
  std::thread canceller;
  int count = 0;
  while (const auto message = call.Receive()) {
    Check(message->size() == count * 331 % 50'000 + 5, "a message of another size");
    const char letter = static_cast<char>('a' + count % 26);
    Check(message->ToString() == "<" + std::string(message->size() - 2, letter) + ">", "another message");
    if (++count == 50 && cancelled) canceller = std::thread([&] { call.Cancel(); });
  }
  Check(cancelled ? count >= 50 : count == kMessages && call.Outcome().ok(), "messages are missing");
  if (canceller.joinable()) canceller.join();
  sender.join();
  server.join();
}

}  // namespace

int main() {
  for (int round = 0; round < 4 * kWays; ++round) Play(round);
  return 0;
}
