// Two multiplexers run three all-reduces while the input damages, drops, repeats and forges the
// segments that rank 0 receives. It may fail or keep waiting, but never returns a wrong sum.
#include <array>

#include "exchange/protocol/wire.h"
#include "fuzz_input.h"
#include "gradwire/multiplexer.h"

namespace gradwire::fuzz {
namespace {

constexpr std::uint32_t kBuckets = 3;
constexpr std::size_t kElements = 200;

class Endpoint {
 public:
  Endpoint(unsigned rank, const MultiplexerOptions& options, std::uint32_t piece_elements)
      : peer_(1 - rank), multiplexer_(rank, 2, options) {
    ExchangeOptions stored{.mean = false, .piece_elements = piece_elements};
    stored.compress.coder = Coder::stored;
    const std::vector<BucketTensor> tensors{{.shape = {kElements}}};
    for (std::uint32_t b = 0; b < kBuckets; ++b) {
      for (std::size_t i = 0; i < kElements; ++i)
        store(&data_[b][4 * i], static_cast<float>((rank + 1) * (i + b)));
      ExchangeBucket& bucket = buckets_.emplace_back(b, DType::f32, tensors, rank, 2, stored);
      exchanges_[b] = b == 0 ? bucket.two_shot(data_[b], 0) : bucket.gather_merge(data_[b], 0);
      multiplexer_.start(*exchanges_[b]);
    }
  }

  /// Works until it has a segment to send or must wait.
  std::optional<Bytes> next() {
    std::optional<Segment> segment = multiplexer_.next_send();
    while (!segment && multiplexer_.progress()) segment = multiplexer_.next_send();
    while (const auto ticket = multiplexer_.next_finished()) check(*ticket);
    if (!segment) return std::nullopt;
    multiplexer_.sent(peer_);
    return Bytes(segment->bytes.begin(), segment->bytes.end());
  }

  void receive(const Bytes& bytes, bool knows_length) {
    const Segment space =
        multiplexer_.post_receive(peer_, knows_length ? std::optional(bytes.size()) : std::nullopt);
    std::ranges::fill(space.bytes, 0);  // keeps runs reproducible
    std::copy_n(bytes.data(), std::min(bytes.size(), space.bytes.size()), space.bytes.data());
    multiplexer_.received(peer_);
  }

  bool succeeded() const { return correct_ == kBuckets; }

 private:
  void check(std::uint32_t b) {
    if (exchanges_[b]->error()) return;
    for (std::size_t i = 0; i < kElements; ++i)
      expect(load<float>(&data_[b][4 * i]) == static_cast<float>(3 * (i + b)), "the right sum");
    ++correct_;
  }

  unsigned peer_;
  std::vector<Bytes> data_{kBuckets, Bytes(4 * kElements)};
  std::vector<ExchangeBucket> buckets_;
  std::array<std::unique_ptr<Exchange>, kBuckets> exchanges_;
  Multiplexer multiplexer_;
  std::uint32_t correct_ = 0;
};

/// What arrives in place of a segment.
std::vector<Bytes> tampered(Bytes bytes, FuzzInput& in) {
  switch (in.u8() % 16) {
    case 1:
      return {};
    case 2:
      return {bytes, bytes};
    case 3:
      bytes[in.between(0, bytes.size() - 1)] ^= in.u8();
      break;
    case 4:
      bytes.resize(in.between(0, 2 * bytes.size()));
      break;
    case 5: {  // an envelope with a valid checksum, which mutation alone would not find
      const std::size_t at = in.flag() ? 0 : in.between(0, bytes.size());
      bytes.resize(std::max(bytes.size(), at + exchange::kEnvelope));
      const exchange::Envelope envelope{
          .ticket = in.u8() % (kBuckets + 1),
          .length = static_cast<std::uint32_t>(in.between(0, in.flag() ? UINT32_MAX : 2000)),
          .more = in.flag(),
          .hop = static_cast<exchange::Hop>(in.u8() % 5),
          .rank = static_cast<std::uint16_t>(in.u8() % 3),
      };
      exchange::write_envelope(envelope, 1, &bytes[at]);
      break;
    }
    default:
      break;
  }
  return {bytes};
}

void run_multiplexers(FuzzInput in) {
  const MultiplexerOptions options{
      .window_bytes = in.between(1, 4096),
      .segment_bytes = in.between(256, 2048),
      .coalesce = in.flag(),
  };
  const auto piece_elements = static_cast<std::uint32_t>(in.between(20, kElements));
  const bool knows_length = in.flag();
  Endpoint receiver(0, options, piece_elements);
  Endpoint sender(1, options, piece_elements);
  bool is_intact = true;
  try {
    for (bool moved = true; moved;) {
      const std::optional<Bytes> outgoing = receiver.next();
      if (outgoing) sender.receive(*outgoing, knows_length);
      const std::optional<Bytes> incoming = sender.next();
      moved = outgoing || incoming;
      if (!incoming) continue;
      const std::vector<Bytes> arriving = tampered(*incoming, in);
      is_intact = is_intact && arriving.size() == 1 && arriving[0] == *incoming;
      for (const Bytes& segment : arriving) receiver.receive(segment, knows_length);
    }
  } catch (const Error& error) {
    expect(error.kind() == ErrorKind::corrupt || error.kind() == ErrorKind::transport,
           error.what());
  }
  expect(!is_intact || (receiver.succeeded() && sender.succeeded()), "intact segments succeed");
}

}  // namespace
}  // namespace gradwire::fuzz

// NOLINTNEXTLINE(readability-identifier-naming): libFuzzer's entry point
extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  gradwire::fuzz::run_multiplexers({data, size});
  return 0;
}
