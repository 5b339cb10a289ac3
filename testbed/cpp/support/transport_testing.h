// Both ends of a transport connection on loopback, optionally with a relay that damages the stream.
#pragma once

#include <cerrno>
#include <random>
#include <thread>

#include "base/numeric/half.h"
#include "nccl/coding/piece_codec.h"
#include "transport/connection/listening_receiver.h"
#include "transport/connection/sender.h"

namespace gradwire::testing {

inline transport::Address loopback_address(const char* text = "127.0.0.1") {
  return transport::resolve(text).value_or(transport::Address{});
}

/// Polls until the condition holds. The limit only keeps a faulty test from running for ever.
template <typename Condition>
void poll_until(const Condition& condition) {
  const auto deadline = transport::Clock::now() + std::chrono::seconds(120);
  while (!condition()) {
    if (transport::Clock::now() > deadline) throw std::runtime_error("the test waits for ever");
    std::this_thread::yield();
  }
}

/// Normally distributed bf16 values. An odd size ends with half a value.
inline Bytes normal_bf16_bytes(std::size_t size, unsigned seed = 1) {
  std::mt19937 random(seed);
  std::normal_distribution<float> normal(0, 1e-3F);
  Bytes bytes(size + 1);
  for (std::size_t at = 0; at < size; at += 2) store(&bytes[at], to_bf16(normal(random)));
  bytes.resize(size);
  return bytes;
}

/// Forwards TCP connections to a receiver, and applies one fault to the bytes of one of them.
class FaultyRelay {
 public:
  struct Fault {
    std::size_t socket = 0;
    std::size_t offset =
        SIZE_MAX;  ///< in the sender's stream, counted from the end of the greeting
    enum class Kind : std::uint8_t { flip_bit, close, close_receiver_only } kind = Kind::flip_bit;
  };

  FaultyRelay(const transport::Address& target, Fault fault)
      : listener_(transport::Socket::listen(loopback_address())), target_(target), fault_(fault) {}

  transport::Address address() const { return listener_.local_address(); }

  void forward() {
    if (auto accepted = listener_.accept()) {
      Pair& pair = pairs_.emplace_back();
      pair.sender = std::move(accepted->first);
      pair.receiver = transport::Socket::create(false);
      poll_until([&] { return pair.receiver.connect(target_) != EINPROGRESS; });
    }
    for (std::size_t i = 0; i < pairs_.size(); ++i) forward(pairs_[i], i == fault_.socket);
  }

 private:
  struct Pair {
    transport::Socket sender, receiver;
    Bytes pending;
    std::size_t position = 0;
    bool discards = false;
  };

  void forward(Pair& pair, bool is_faulty) const {
    Bytes reply(4096);
    const transport::IoResult answer = pair.receiver.read(reply);
    if (answer.bytes > 0) pair.sender.write(ByteSpan(reply).first(answer.bytes));
    if (answer.error != 0 && !pair.discards) pair.sender.shut_down();
    if (pair.pending.empty()) {
      pair.pending.resize(1U << 16U);
      const transport::IoResult result = pair.sender.read(pair.pending);
      pair.pending.resize(result.bytes);
      if (result.error != 0) pair.receiver.shut_down();
      const std::size_t start = std::exchange(pair.position, pair.position + pair.pending.size());
      const std::size_t at = fault_.offset + transport::Greeting::kBytes;
      if (is_faulty && fault_.offset != SIZE_MAX && start <= at && at < pair.position)
        apply_fault(pair, at - start);
      if (pair.discards) pair.pending.clear();
    }
    if (pair.pending.empty()) return;
    const auto written = static_cast<std::ptrdiff_t>(pair.receiver.write(pair.pending).bytes);
    pair.pending.erase(pair.pending.begin(), pair.pending.begin() + written);
  }

  void apply_fault(Pair& pair, std::size_t index) const {
    if (fault_.kind == Fault::Kind::flip_bit) {
      pair.pending[index] ^= 0x10U;
      return;
    }
    pair.receiver.write(ByteSpan(pair.pending).first(index));
    pair.receiver.shut_down();
    pair.discards = true;
    if (fault_.kind == Fault::Kind::close) pair.sender.shut_down();
  }

  transport::Socket listener_;
  transport::Address target_;
  Fault fault_;
  std::deque<Pair> pairs_;
};

inline std::shared_ptr<transport::Context> transport_context(
    const transport::Options& options = transport::Options(),
    const std::shared_ptr<nccl::history::Monitor>& monitor = nullptr) {
  return std::make_shared<transport::Context>(options, nccl::piece_codec(monitor));
}

/// A connected sender and receiver that one thread drives in turn.
class LoopbackConnection {
 public:
  explicit LoopbackConnection(const std::shared_ptr<transport::Context>& context,
                              std::optional<FaultyRelay::Fault> fault = std::nullopt,
                              const transport::Address& address = loopback_address())
      : LoopbackConnection(context, context, fault, address) {}

  LoopbackConnection(const std::shared_ptr<transport::Context>& sending,
                     const std::shared_ptr<transport::Context>& receiving,
                     std::optional<FaultyRelay::Fault> fault = std::nullopt,
                     const transport::Address& address = loopback_address())
      : receiver_(std::make_unique<transport::ListeningReceiver>(receiving, address)) {
    transport::Endpoint endpoint = receiver_->endpoint();
    if (fault) endpoint.address = relay_.emplace(endpoint.address, *fault).address();
    sender_ = std::make_unique<transport::Sender>(sending, endpoint);
    poll_until([&] {
      if (relay_) relay_->forward();
      const bool is_connected = sender_->connect();
      return receiver_->accept() && is_connected;
    });
  }

  transport::Sender& sender() { return *sender_; }
  transport::ListeningReceiver& receiver() { return *receiver_; }
  void close_sender() { sender_.reset(); }
  void close_receiver() { receiver_.reset(); }

  /// Drives both ends until the receive is done. Only the receiver's errors are thrown.
  void finish(const transport::Completion& send, const transport::Completion& receive) {
    poll_until([&] {
      try {
        sender_->progress(send);
      } catch (const Error&) {
        if (!relay_) throw;
      }
      if (relay_) relay_->forward();
      return receiver_->progress(receive) && send.is_done;
    });
  }

  /// Transfers one message into `buffer` and returns the completed send.
  std::shared_ptr<const transport::Completion> transfer(
      ByteSpan message, Bytes& buffer, const transport::SendOptions& options = {}) {
    auto send = sender_->send(message, options);
    try {
      finish(*send, *receiver_->receive(buffer));
    } catch (const Error&) {
      sender_->pause_workers();
      receiver_->pause_workers();
      throw;
    }
    return send;
  }

  /// Transfers messages of the size of NCCL's sends until the sender uses this many sockets.
  void grow_to(unsigned sockets) {
    const Bytes message(65536, 1);
    Bytes buffer(message.size());
    poll_until([&] { return transfer(message, buffer) && sender_->sockets_in_use() == sockets; });
  }

 private:
  std::unique_ptr<transport::ListeningReceiver> receiver_;
  std::optional<FaultyRelay> relay_;
  std::unique_ptr<transport::Sender> sender_;
};

}  // namespace gradwire::testing
