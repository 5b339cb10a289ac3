// The history on real sockets and threads. tests/simulator covers its faults and timing.
#include <gmock/gmock.h>

#include "base/environment.h"
#include "support/history_testing.h"

namespace gradwire::nccl::history {
namespace {

using testing::LoopbackConnection;
using testing::poll_until;
using transport::SentAs;

/// Draws the settings of both ends, and then messages, of which several are open at once.
class RandomTraffic {
 public:
  explicit RandomTraffic(unsigned seed) : random_(seed) {
    for (Bytes& tensor : tensors_) tensor = draw_tensor();
  }

  transport::Tally run() {
    const auto sending = draw_context();
    const auto receiving = draw_context();
    std::unique_ptr<LoopbackConnection> connection;
    transport::Tally tally;
    for (int round = 0; round < 25; ++round) {
      available_ = below(8) == 0 ? 0 : INT32_MAX;
      if (below(10) == 0) connection.reset();
      if (!connection) connection = std::make_unique<LoopbackConnection>(sending, receiving);
      tally += transfer_some(*connection);
    }
    return tally;
  }

 private:
  unsigned below(unsigned end) { return static_cast<unsigned>(random_() % end); }
  Bytes draw_tensor() {
    return testing::random_weights(below(below(3) == 0 ? 9000 : 900000), random_);
  }

  std::shared_ptr<transport::Context> draw_context() {
    Settings settings = testing::history_settings(below(6) * kSegmentBytes);
    settings.read_limits = [this] {
      return std::vector<MemoryLimit>{{.total = 1U << 30U, .available = available_}};
    };
    const unsigned sockets = 1 + below(5);
    const int buffer_bytes = below(2) == 0 ? 0 : 100'000;  // Most messages overfill the latter.
    const transport::Options options{
        .min_sockets = sockets,
        .max_sockets = sockets,
        .threads = 1 + below(4),
        .always_hands_over = below(2) == 0,
        .compression =
            std::array{
                transport::Compression::always,
                transport::Compression::automatic,
                transport::Compression::max,
            }
                .at(below(3)),
        .send_buffer_bytes = buffer_bytes,
        .receive_buffer_bytes = buffer_bytes,
        .first_message = UINT32_MAX - 20,
    };
    const auto monitor = below(12) == 0 ? nullptr : std::make_shared<Monitor>(settings);
    return std::make_shared<transport::Context>(options, piece_codec(monitor));
  }

  Bytes draw_message() {
    Bytes& tensor = tensors_.at(below(below(2) == 0 ? 2 : 8));
    const unsigned event = below(20);
    const std::span tail = std::span(tensor).subspan(random_() % (tensor.size() + 1));
    if (event == 0) tensor = draw_tensor();
    if (event == 1) return draw_tensor();
    if (event == 2) std::ranges::fill(tail.first(tail.size() / 4), below(2));
    if (event == 3 && tensor.size() > 5 * kBlockBytes)
      std::memcpy(&tensor[(1 + below(4)) * kBlockBytes], tensor.data(), kBlockBytes);
    if (event > 12) testing::change_words(tail, std::pow(0.5, below(14)), random_);
    return tensor;
  }

  transport::Tally transfer_some(LoopbackConnection& connection) {
    std::vector<Bytes> messages(1 + below(8));
    std::vector<Bytes> buffers(messages.size());
    std::vector<std::shared_ptr<const transport::Completion>> sends;
    std::vector<std::shared_ptr<const transport::Completion>> receives;
    for (std::size_t i = 0; i < messages.size(); ++i) {
      messages[i] = draw_message();
      buffers[i].resize(messages[i].size());
      const transport::SendOptions options{.is_polled = below(8) == 0, .needs_peer = below(2) == 0};
      sends.push_back(connection.sender().send(messages[i], options));
      if (below(3) == 0) connection.sender().progress(*sends.back());
    }
    const std::size_t open_receives = 1 + below(8);
    transport::Tally tally;
    for (std::size_t i = 0; i < messages.size(); ++i) {
      while (receives.size() < std::min(i + open_receives, messages.size()))
        receives.push_back(connection.receiver().receive(buffers[receives.size()]));
      connection.finish(*sends[i], *receives[i]);
      EXPECT_TRUE(buffers[i] == messages[i]);
      tally += sends[i]->tally;
      messages[i] = Bytes();  // NCCL reuses both buffers at once.
      buffers[i] = Bytes();
    }
    return tally;
  }

  std::mt19937_64 random_;
  std::array<Bytes, 8> tensors_;
  std::atomic<std::int64_t> available_ = 0;
};

// GRADWIRE_TEST_SEEDS asks for a longer run.
TEST(NcclHistoryConnection, RandomTrafficBudgetsSocketsAndThreadsGiveEveryByte) {
  const auto seeds = std::max(std::stoul("0" + environment_variable("GRADWIRE_TEST_SEEDS")), 12UL);
  transport::Tally tally;
  for (unsigned seed = 0; seed < seeds; ++seed) {
    SCOPED_TRACE(seed);
    tally += RandomTraffic(seed).run();
  }
  EXPECT_GT(tally[SentAs::reference], 10'000'000U);
  EXPECT_GT(tally[SentAs::delta], 1'000'000U);
}

/// Two processes, of which the first sends weights to the second.
class Peers {
 public:
  Peers() {
    poll_until([&] { return references(*transfer(weights_)) == weights_.size(); });
  }

  static std::uint64_t references(const transport::Completion& send) {
    return send.tally[SentAs::reference];
  }
  const Bytes& weights() const { return weights_; }
  LoopbackConnection& connection() { return connection_; }
  void lose_blocks() { std::fill_n(decoder_->stored_blocks()->find(1)->bytes, kSegmentBytes, 0); }
  void lose_all_segments() { receiving_->registry().check({.elapsed = std::chrono::hours(1)}); }

  std::shared_ptr<const transport::Completion> transfer(const Bytes& message) {
    Bytes buffer(message.size());
    auto send = connection_.transfer(message, buffer);
    EXPECT_TRUE(buffer == message);
    return send;
  }

 private:
  transport::Codec receiving_codec() {
    transport::Codec codec;
    codec.make_decoder = [this] {
      auto decoder = std::make_unique<PieceDecoder>(receiving_);
      decoder_ = decoder.get();
      return decoder;
    };
    return codec;
  }

  Bytes weights_ = testing::normal_bf16_bytes(40 * kBlockBytes);
  std::shared_ptr<Monitor> receiving_ = testing::history_monitor();
  PieceDecoder* decoder_ = nullptr;
  LoopbackConnection connection_{
      testing::transport_context({.compression = transport::Compression::always},
                                 testing::history_monitor()),
      std::make_shared<transport::Context>(transport::Options(), receiving_codec()),
  };
};

TEST(NcclHistoryConnection, ASendThatIsDoneNeedsNeitherItsSenderNorTheHistory) {
  Peers peers;
  const Bytes message(peers.weights().begin(), peers.weights().begin() + kBlockBytes);
  transport::Sender& sender = peers.connection().sender();
  const auto send = sender.send(message);
  poll_until([&] { return sender.progress(*send); });
  peers.connection().close_sender();
  peers.lose_blocks();
  Bytes buffer(message.size());
  const auto receive = peers.connection().receiver().receive(buffer);
  poll_until([&] { return peers.connection().receiver().progress(*receive); });
  EXPECT_TRUE(buffer == message);
}

// Each segment is lost between its store and its first use, so deltas are always wasted.
TEST(NcclHistoryConnection, RecurringLossesCostLittleMoreThanNoHistory) {
  Peers peers;
  LoopbackConnection plain(testing::transport_context());
  std::mt19937_64 random(1);  // NOLINT(bugprone-random-generator-seed)
  Bytes weights = peers.weights();
  Bytes buffer(weights.size());
  std::array<double, 2> wire_bytes{};
  for (int step = 0; step < 160; ++step) {
    testing::change_words(weights, 0.5, random);
    peers.lose_all_segments();
    const std::size_t with = peers.transfer(weights)->wire_bytes;
    if (step < 100) continue;  // Until then the sender spends its initial allowance.
    wire_bytes[0] += static_cast<double>(with);
    wire_bytes[1] += static_cast<double>(plain.transfer(weights, buffer)->wire_bytes);
  }
  EXPECT_LT(wire_bytes[0], 1.01 * wire_bytes[1]);
}

TEST(NcclHistoryConnection, AReceiverFreesItsMemoryAlthoughTheSenderIsSilent) {
  for (const bool is_short : {false, true}) {
    std::atomic<std::int64_t> available = INT32_MAX;
    Settings settings = testing::history_settings();
    settings.read_limits = [&] {
      return std::vector<MemoryLimit>{{.total = INT32_MAX, .available = available}};
    };
    if (!is_short) settings.lifetime = {};
    const auto monitor = std::make_shared<Monitor>(settings);
    monitor->registry().connect(1)->store({.segment = 1}, Bytes(kBlockBytes));
    EXPECT_EQ(monitor->budget().held_bytes(), kSegmentBytes);
    monitor->start();
    if (is_short) available = 0;
    poll_until([&] { return monitor->budget().held_bytes() == 0; });
  }
}

TEST(NcclHistoryConnection, RebuiltConnectionsFindTheirHistoriesInAnyOrder) {
  const auto sending = testing::history_monitor();
  const auto receiving = testing::history_monitor();
  std::mt19937_64 random(1);  // NOLINT(bugprone-random-generator-seed)
  std::array<Bytes, 3> channels;
  for (Bytes& weights : channels) weights = testing::random_weights(12 * kBlockBytes, random);
  const auto sync = [&](const std::shared_ptr<Monitor>& peer, Bytes& weights) {
    testing::change_words(weights, 0.01, random);
    Bytes buffer(weights.size());
    const auto tally = testing::HistoryPair(sending, peer).transfer(weights, buffer);
    EXPECT_TRUE(buffer == weights);
    return tally[SentAs::delta];
  };
  for (int step = 0; step < 6; ++step) {
    std::ranges::shuffle(channels, random);
    for (Bytes& weights : channels)
      EXPECT_EQ(sync(receiving, weights), step < 2 ? 0 : weights.size());
  }
  EXPECT_EQ(receiving->budget().held_bytes(), 3 * kSegmentBytes);
  EXPECT_EQ(sync(testing::history_monitor(), channels[0]), 0U);
}

}  // namespace
}  // namespace gradwire::nccl::history
