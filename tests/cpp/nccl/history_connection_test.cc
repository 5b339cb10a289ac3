// The history on real connections.
#include <gmock/gmock.h>
#include <sys/mman.h>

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
      sends.push_back(connection.sender().send(messages[i], {.is_polled = below(8) == 0}));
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

/// Calls `interruption` once before it decodes a piece, as if its thread had been preempted there.
class InterruptedDecoder final : public transport::Decoder {
 public:
  InterruptedDecoder(std::shared_ptr<Monitor> monitor, std::function<void()>& interruption)
      : decoder_(std::move(monitor)), interruption_(&interruption) {}

  void attach(transport::Socket control) override { decoder_.attach(std::move(control)); }
  void set_complete_messages(std::uint64_t count) override {
    decoder_.set_complete_messages(count);
  }
  std::uint64_t checksum(ByteSpan piece) const override { return decoder_.checksum(piece); }
  Outcome decode(ByteSpan payload, std::uint64_t checksum, std::span<std::uint8_t> piece) override {
    if (*interruption_) std::exchange(*interruption_, nullptr)();
    return decoder_.decode(payload, checksum, piece);
  }
  bool can_resume(ByteSpan payload) override { return decoder_.can_resume(payload); }
  ReceiverHistory& stored_blocks() { return decoder_.stored_blocks(); }

 private:
  PieceDecoder decoder_;
  std::function<void()>* interruption_;
};

/// Two processes, of which the first sends weights to the second.
class Peers {
 public:
  explicit Peers(Settings receiving = testing::history_settings())
      : receiving_(std::make_shared<Monitor>(std::move(receiving))) {}

  LoopbackConnection connect() {
    transport::Codec codec;
    codec.make_decoder = [this] {
      auto decoder = std::make_unique<InterruptedDecoder>(receiving_, interruption_);
      stored_ = &decoder->stored_blocks();
      return decoder;
    };
    return {
        testing::transport_context(transport::Options(), sending_),
        std::make_shared<transport::Context>(transport::Options(), codec),
    };
  }
  std::uint8_t* first_segment() { return stored_->find(1)->bytes; }
  std::int64_t at_receiver() { return receiving_->budget().held_bytes(); }
  void interrupt_next_piece(std::function<void()> action) { interruption_ = std::move(action); }

 private:
  std::shared_ptr<Monitor> sending_ = testing::history_monitor(), receiving_;
  ReceiverHistory* stored_ = nullptr;
  std::function<void()> interruption_;
};

/// Transfers the weights, and returns whether none of their blocks went whole.
bool gains_in_full(LoopbackConnection& connection, const Bytes& weights, bool is_polled = false) {
  Bytes buffer(weights.size());
  const auto tally = connection.transfer(weights, buffer, {.is_polled = is_polled})->tally;
  EXPECT_TRUE(buffer == weights);
  return tally[SentAs::reference] + tally[SentAs::delta] == weights.size();
}

void send_unread(LoopbackConnection& connection, Bytes message) {
  const auto send = connection.sender().send(message);
  poll_until([&] { return connection.sender().progress(*send); });
  std::ranges::fill(message, 0);  // NCCL reuses the buffer at once.
}

Bytes receive_alone(LoopbackConnection& connection, std::size_t size) {
  Bytes buffer(size);
  const auto receive = connection.receiver().receive(buffer);
  poll_until([&] { return connection.receiver().progress(*receive); });
  return buffer;
}

TEST(NcclHistoryConnection, ABlockThatWasDamagedOrReclaimedIsSentAgain) {
  for (unsigned variant = 0; variant < 8; ++variant) {
    Peers peers;
    LoopbackConnection connection = peers.connect();
    Bytes weights = testing::normal_bf16_bytes(5 * kBlockBytes);
    const auto send = [&] {
      store(&weights[8], load<unsigned>(&weights[8]) + variant % 2);
      return gains_in_full(connection, weights, variant / 2 % 2 == 0);
    };
    poll_until(send);
    if (variant < 4) peers.first_segment()[777] ^= 4U;
    if (variant >= 4) ::madvise(peers.first_segment() + 65536, 65536, MADV_DONTNEED);
    const std::uint64_t before = statistics().resent;
    send();
    EXPECT_GT(statistics().resent, before);
    poll_until(send);
  }
}

TEST(NcclHistoryConnection, ABlockOfAMessageLargerThanTheWindowIsSentAgain) {
  Peers peers;
  LoopbackConnection connection = peers.connect();
  const Bytes weights = testing::normal_bf16_bytes(2 * kMinWindowBytes);
  poll_until([&] { return gains_in_full(connection, weights); });
  const std::uint64_t before = statistics().resent;
  peers.first_segment()[777] ^= 4U;
  Bytes buffer(weights.size());
  connection.transfer(weights, buffer);
  EXPECT_TRUE(buffer == weights);
  EXPECT_GT(statistics().resent, before);
}

// The sender resends blocks of the second message only when it has written all of it. It cannot do
// that before the first is complete, because the second refers to it and overfills the socket.
TEST(NcclHistoryConnection, AMessageWithLostBlocksDoesNotWaitForALaterOne) {
  Peers peers;
  LoopbackConnection connection = peers.connect();
  std::mt19937_64 random(1);  // NOLINT(bugprone-random-generator-seed)
  Bytes first = testing::random_weights(kBlockBytes, random);
  Bytes second = testing::random_weights(transport::kMaxPieceBytes, random);
  poll_until([&] {
    testing::change_words(first, 0.001, random);
    return gains_in_full(connection, first);
  });
  poll_until([&] { return gains_in_full(connection, second); });
  testing::change_words(first, 0.001, random);
  for (const Bytes& part : {first, testing::random_weights(32'000'000, random)})
    second.insert(second.end(), part.begin(), part.end());
  std::fill_n(peers.first_segment(), kSegmentBytes, 0);
  const std::uint64_t before = statistics().resent;

  const std::array sends{connection.sender().send(first), connection.sender().send(second)};
  poll_until([&] { return !connection.sender().step(); });
  std::array buffers{Bytes(first.size()), Bytes(second.size())};
  transport::ListeningReceiver& receiver = connection.receiver();
  const std::array receives{receiver.receive(buffers[0]), receiver.receive(buffers[1])};
  // Another thread overtakes this one, and finds the loss in the second message first.
  peers.interrupt_next_piece([&] { poll_until([&] { return !receiver.step(); }); });
  connection.finish(*sends[1], *receives[1]);
  connection.finish(*sends[0], *receives[0]);
  EXPECT_TRUE(buffers[0] == first);
  EXPECT_TRUE(buffers[1] == second);
  EXPECT_EQ(sends[0]->tally[SentAs::delta], kBlockBytes);
  EXPECT_GE(statistics().resent - before, 2 * kBlockBytes + transport::kMaxPieceBytes);
}

TEST(NcclHistoryConnection, AReceiverFreesBlocksThatUnreadMessagesReferTo) {
  for (const bool has_sender_left : {false, true}) {
    std::atomic<std::int64_t> available = INT32_MAX;
    Settings settings = testing::history_settings();
    settings.read_limits = [&] {
      return std::vector<MemoryLimit>{{.total = INT32_MAX, .available = available}};
    };
    Peers peers(settings);
    LoopbackConnection connection = peers.connect();
    const Bytes weights = testing::normal_bf16_bytes(20 * kBlockBytes);
    poll_until([&] { return gains_in_full(connection, weights); });
    send_unread(connection, weights);
    if (has_sender_left) connection.close_sender();
    available = 0;
    poll_until([&] { return peers.at_receiver() == 0; });
    EXPECT_TRUE(receive_alone(connection, weights.size()) == weights);
  }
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
    auto [silent, control] = testing::socket_pair();
    ReceiverHistory receiver(monitor);
    receiver.attach(std::move(control));
    receiver.begin_piece({.history = 1});
    peaks().held_bytes = 0;
    receiver.store({.segment = 1}, Bytes(kBlockBytes));
    EXPECT_EQ(peaks().held_bytes, kSegmentBytes);
    if (is_short) available = 0;
    poll_until([&] { return monitor->budget().held_bytes() == 0; });
  }
}

TEST(NcclHistoryConnection, AMessageMayBeLargerThanTheResendWindow) {
  Peers peers;
  LoopbackConnection connection = peers.connect();
  std::mt19937_64 random(1);  // NOLINT(bugprone-random-generator-seed)
  const Bytes weights = testing::random_weights(2 * kMinWindowBytes, random);
  poll_until([&] { return gains_in_full(connection, weights); });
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

// The receiver answers the first store of a segment, which must not reset the data's socket.
TEST(NcclHistoryConnection, ASenderMayCloseBeforeItsStoresAndReferencesAreRead) {
  const auto monitor = testing::history_monitor();
  LoopbackConnection connection(testing::transport_context(transport::Options(), monitor));
  const Bytes weights = testing::normal_bf16_bytes(kSegmentBytes);
  const Bytes other = testing::normal_bf16_bytes(kBlockBytes, 2);
  Bytes buffer(weights.size());
  poll_until([&] { return connection.transfer(weights, buffer)->wire_bytes < 5000; });
  const std::array messages{&other, &other, &weights};
  for (const Bytes* const message : messages) send_unread(connection, *message);
  connection.close_sender();
  for (const Bytes* const message : messages)
    EXPECT_TRUE(receive_alone(connection, message->size()) == *message);
}

}  // namespace
}  // namespace gradwire::nccl::history
