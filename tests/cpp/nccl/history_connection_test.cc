// The history on real connections.
#include <gmock/gmock.h>

#include "base/environment.h"
#include "support/error_testing.h"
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
    LoopbackConnection connection(sending, draw_context());
    transport::Tally tally;
    for (int round = 0; round < 25; ++round) {
      available_ = below(8) == 0 ? 0 : INT32_MAX;
      tally += transfer_some(connection);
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
    const transport::Options options{
        .min_sockets = sockets,
        .max_sockets = sockets,
        .threads = 1 + below(4),
        .compression =
            below(2) == 0 ? transport::Compression::always : transport::Compression::automatic,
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
      receives.push_back(connection.receiver().receive(buffers[i]));
    }
    transport::Tally tally;
    for (std::size_t i = 0; i < messages.size(); ++i) {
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

TEST(NcclHistoryConnection, ABlockThatWasDamagedInMemoryIsAnErrorThatNamesThePeer) {
  for (const int change : {0, 1}) {
    const auto monitor = testing::history_monitor();
    auto decoder = std::make_unique<PieceDecoder>(monitor);
    ReceiverHistory& stored = decoder->stored_blocks();
    transport::Codec codec = piece_codec(monitor);
    codec.make_decoder = [&] { return std::move(decoder); };
    LoopbackConnection connection(
        std::make_shared<transport::Context>(transport::Options(), codec));
    Bytes weights = testing::normal_bf16_bytes(kBlockBytes);
    Bytes buffer(weights.size());
    const auto send = [&] {
      store(&weights[8], load<int>(&weights[8]) + change);
      return connection.transfer(weights, buffer)->wire_bytes < 100;
    };
    poll_until(send);
    stored.find({.segment = 1}, kBlockBytes).get()[777] ^= 4U;
    EXPECT_THAT(testing::refusal(ErrorKind::corrupt, send),
                ::testing::ContainsRegex(R"(^peer .* \(127.0.0.1\): .*checksum)"));
  }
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
  for (const Bytes* const message : messages) {
    const auto send = connection.sender().send(*message);
    poll_until([&] { return connection.sender().progress(*send); });
  }
  connection.close_sender();
  for (const Bytes* const message : messages) {
    buffer.assign(message->size(), 0);
    const auto receive = connection.receiver().receive(buffer);
    poll_until([&] { return connection.receiver().progress(*receive); });
    EXPECT_TRUE(buffer == *message);
  }
  connection.close_receiver();
  EXPECT_EQ(monitor->budget().held_bytes(), 0);
}

}  // namespace
}  // namespace gradwire::nccl::history
