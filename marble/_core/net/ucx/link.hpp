// A call's messages over UCX, beside the plain socket on which the call began.
//
// The socket stays: on it both ends have agreed on UCX, and by its end each learns that the other has gone, as UCX may tell it late or
// never. So a call over UCX is broken off like any other, and its caller goes on over whatever is left.
#pragma once

#include <algorithm>
#include <cstdint>
#include <memory>
#include <mutex>
#include <string>
#include <utility>
#include <vector>

#include "net/sockets/message_socket.hpp"
#include "net/sockets/offer.hpp"
#include "net/sockets/texts.hpp"
#include "net/ucx/worker.hpp"

namespace marble {

class UcxLink final : public MessageLink {
 public:
  static constexpr int64_t kWordsMax = 16 << 10;
  static constexpr std::chrono::seconds kGreets{1};  // less than the node waits

  // For a client: null, and why, if `socket` is to carry the call alone. Either way it is ready for the call's words, or broken off where the
  // other end has left an answer out, which could still come.
  static std::unique_ptr<UcxLink> Offer(const std::shared_ptr<MessageSocket>& socket, UcxReach reach, int64_t bytes_max, UcxWorker::Clock::time_point end,
                                        std::string* why) {
    const auto worker = UcxWorker::Get(reach, why);
    if (worker == nullptr) return nullptr;
    auto link = std::unique_ptr<UcxLink>(new UcxLink(worker, socket, bytes_max));
    std::string said;
    if (!socket->Send(kWords, link->Words()) || !socket->Hear(&said, kWordsMax)) {
      *why = "the node did not answer";
      socket->Break();
      return nullptr;
    }
    const Texts words = Split(said);
    if (words.size() == 1) {
      *why = "of the node: " + words[0];
      return nullptr;
    }
    const bool works = link->Join(words, why) && link->Greet(end, why);
    socket->Send(kWords, works ? SocketOffer::kUcx : "");
    return works ? std::move(link) : nullptr;
  }
  // For a node, when a client has said so. Null: the call stays on `socket`, or that is broken off.
  static std::unique_ptr<UcxLink> Accept(const std::shared_ptr<MessageSocket>& socket, UcxReach reach, const Texts& words, int64_t bytes_max) {
    std::string why, said;
    const auto worker = UcxWorker::Get(reach, &why);
    std::unique_ptr<UcxLink> link;
    if (worker != nullptr) link.reset(new UcxLink(worker, socket, bytes_max));
    if (link == nullptr || !link->Join(words, &why)) {
      socket->Send(kWords, Joined({why}));
      return nullptr;
    }
    const bool heard = socket->Send(kWords, link->Words()) && socket->Hear(&said, kWordsMax);
    if (!heard) socket->Break();
    return heard && said == SocketOffer::kUcx ? std::move(link) : nullptr;
  }

  ~UcxLink() override {
    if (worker_->IsElsewhere()) return;
    channel_->End("it was closed");
    worker_->Close(number_, socket_->descriptor());
  }
  UcxLink(const UcxLink&) = delete;
  UcxLink& operator=(const UcxLink&) = delete;

  // What carries it, as "rc_mlx5 on mlx5_0:1".
  std::string DescribeWay() const { return worker_->DescribeWay(*line_.peer); }

  using MessageLink::Send;
  bool Send(Kind kind, std::vector<iovec> parts, size_t front) override {
    size_t bytes = 0;
    for (const iovec& part : parts) bytes += part.iov_len;
    const std::lock_guard lock(sending_);
    const auto end = write_ms_ == 0 ? UcxChannel::kNever : UcxWorker::Clock::now() + std::chrono::milliseconds(write_ms_);
    if (channel_->AwaitRoom(sent_, end)) {
      const UcxWorker::Head head{line_.theirs, next_++, kind, static_cast<uint8_t>(front % 64), 0, 0};
      sent_ += UcxChannel::CostOf(bytes);
      if (worker_->Send(line_, head, parts, bytes, end)) return true;
    }
    if (!channel_->ended() && UcxWorker::Clock::now() >= end) unread_ = true;
    Break();
    return false;
  }
  std::shared_ptr<arrow::Buffer> Receive(Kind* kind) override {
    if (UcxWorker::spin_us > 0) worker_->SpinFor(*channel_);
    UcxChannel::Frame frame;
    if (!channel_->Next(&frame, end_of_time_)) {
      late_ = !channel_->ended();
      if (trouble_.empty()) trouble_ = late_ ? "Deadline Exceeded" : channel_->why();
      return nullptr;
    }
    if (frame.body == nullptr) {
      trouble_ = refusal_ = TooLarge(frame.bytes, bytes_max_);
      return nullptr;
    }
    if (const uint64_t taken = channel_->Report()) worker_->Say(line_, UcxWorker::kTaken, taken);
    *kind = static_cast<Kind>(frame.kind);
    return std::move(frame.body);
  }
  bool HasInput() const override { return channel_->HasInput(); }
  bool HasFrame() override { return channel_->HasInput(); }
  bool IsBroken() const override { return channel_->ended() || socket_->IsBroken(); }
  void Finish(std::chrono::milliseconds time) override {
    ReadUntil(UcxWorker::Clock::now() + time);
    for (Kind kind{}; Receive(&kind) != nullptr;) continue;
  }
  void Break() override {
    socket_->Break();
    channel_->End("it was broken off");
  }

  void ReadUntil(std::chrono::steady_clock::time_point end) override { end_of_time_ = end; }
  bool late() const override { return late_; }
  void LimitWrites(int milliseconds) override { write_ms_ = milliseconds; }
  bool unread() const override { return unread_; }
  const std::string& trouble() const override { return trouble_; }
  const std::string& refusal() const override { return refusal_; }

 private:
  UcxLink(const std::shared_ptr<UcxWorker>& worker, std::shared_ptr<MessageSocket> socket, int64_t bytes_max)
      : worker_(worker), socket_(std::move(socket)), bytes_max_(bytes_max), channel_(std::make_shared<UcxChannel>(bytes_max)) {
    number_ = worker->Open(channel_, socket_->descriptor());
  }
  // What each end says first: where it is. UCX believes every address and ends the program over a wrong one, so a checksum goes along.
  std::string Words() const {
    const std::string address = worker_->address();
    return Joined({std::string(SocketOffer::kUcx), address, std::to_string(number_), std::to_string(UcxWorker::ChecksumOf(address))});
  }
  // With the other end's words.
  bool Join(const Texts& words, std::string* why) {
    if (words.size() < 4 || words[1].empty() || words[3] != std::to_string(UcxWorker::ChecksumOf(words[1]))) {
      *why = "the other end gives no address of UCX's";
      return false;
    }
    auto line = worker_->Join(number_, words[1], std::strtoull(words[2].c_str(), nullptr, 10));
    if (line.ok()) line_ = *line;
    *why = line.status().message();
    return line.ok();
  }
  // Whether frames arrive both ways.
  bool Greet(UcxWorker::Clock::time_point end, std::string* why) {
    worker_->Say(line_, UcxWorker::kAsk, 0);
    if (channel_->AwaitGreeting(std::min(end, UcxWorker::Clock::now() + kGreets))) return true;
    *why = channel_->ended() ? channel_->why() : "UCX does not get through: a firewall?";
    worker_->Shun(line_.peer->address);
    return false;
  }

  const std::shared_ptr<UcxWorker> worker_;
  const std::shared_ptr<MessageSocket> socket_;
  const int64_t bytes_max_;
  const std::shared_ptr<UcxChannel> channel_;
  uint64_t number_ = 0;
  UcxWorker::Line line_;
  std::atomic<int> write_ms_ = 0;
  std::mutex sending_;  // guards the next
  uint64_t next_ = 0, sent_ = 0;
  std::atomic<bool> unread_ = false;
  // Whoever receives has these.
  std::string trouble_, refusal_;
  std::chrono::steady_clock::time_point end_of_time_ = UcxChannel::kNever;
  bool late_ = false;
};

}  // namespace marble
