#include "nccl/content.h"

namespace gradwire::nccl {
namespace {

/// The sample is this many runs of consecutive 32-bit words, spread over the piece.
constexpr std::size_t kSampleRuns = 16, kWordsPerRun = 16;
/// Each word is compared with the one that follows this many words later. Direct neighbors, as in
/// a convolution's kernel, can be so alike that f16's fraction bits would pass for exponent bits.
constexpr std::size_t kPartnerDistance = 16;

/// Counts how often two nearby values have similar exponents. In a tensor most pairs do, also
/// where the scale changes within a piece. Of random bits, about 5% do with 8 exponent bits and a
/// tolerance of 6, and about 21% with 5 bits and a tolerance of 3.
class ExponentVotes {
 public:
  ExponentVotes(unsigned exponent_bits, unsigned tolerance)
      : shift_(15 - exponent_bits), tolerance_(tolerance) {}

  /// Takes two 16-bit floats, or the upper halves of two f32 values. Zeros carry no information.
  void add(unsigned first, unsigned second) {
    first &= 0x7FFFU;
    second &= 0x7FFFU;
    if (first == 0 || second == 0) return;
    ++pairs_;
    close_ += (first >> shift_) - (second >> shift_) + tolerance_ <= 2 * tolerance_ ? 1 : 0;
  }
  bool has_majority() const { return 2 * close_ > pairs_; }

 private:
  unsigned shift_;
  unsigned tolerance_;
  unsigned pairs_ = 0;
  unsigned close_ = 0;
};

/// Returns whether the message consists of lines with equal flags. A line of
/// `kLine` bytes ends with its flag.
template <typename Flag, std::size_t kLine>
bool has_equal_flags(ByteSpan message) {
  if (message.size() < kLine) return false;
  const auto flag = load<Flag>(&message[kLine - sizeof(Flag)]);
  for (std::size_t end = 2 * kLine; end <= message.size(); end += kLine)
    if (load<Flag>(&message[end - sizeof(Flag)]) != flag) return false;
  return true;
}

}  // namespace

std::optional<DType> guess_dtype(ByteSpan piece) {
  const std::size_t words_per_stride = piece.size() / 4 / kSampleRuns;
  if (piece.size() % 2 != 0 || words_per_stride < kWordsPerRun + kPartnerDistance)
    return std::nullopt;
  ExponentVotes bf16(8, 6);
  ExponentVotes f16(5, 3);
  ExponentVotes f32(8, 6);
  std::size_t zero_lows = 0;
  std::size_t zero_highs = 0;
  for (std::size_t run = 0; run < kSampleRuns; ++run) {
    for (std::size_t i = 0; i < kWordsPerRun; ++i) {
      const std::uint8_t* const word = &piece[4 * (run * words_per_stride + i)];
      const unsigned low = load<std::uint16_t>(word);
      const unsigned high = load<std::uint16_t>(word + 2);
      const unsigned partner_high = load<std::uint16_t>(word + 4 * kPartnerDistance + 2);
      bf16.add(low, partner_high);
      f16.add(low, partner_high);
      f32.add(high, partner_high);
      zero_lows += low == 0 ? 1 : 0;
      zero_highs += high == 0 ? 1 : 0;
    }
  }
  constexpr std::size_t kWords = kSampleRuns * kWordsPerRun;
  const DType wide = piece.size() % 4 == 0 ? DType::f32 : DType::bf16;
  // Autocast leaves the lower halves of f32 values zero, and small integers their upper halves.
  if (zero_lows == kWords || zero_highs == kWords) return wide;
  if (bf16.has_majority()) return DType::bf16;
  if (f32.has_majority()) return wide;
  if (f16.has_majority()) return DType::f16;
  if (zero_lows + zero_highs > kWords / 2) return wide;
  return std::nullopt;
}

transport::SendOptions send_options(ByteSpan message) {
  // NCCL sends such a message only when all its flags hold the number of the current step.
  return {
      .is_polled = has_equal_flags<std::uint64_t, 128>(message) ||
                   has_equal_flags<std::uint32_t, 8>(message),
  };
}

}  // namespace gradwire::nccl
