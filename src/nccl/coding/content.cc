#include "nccl/coding/content.h"

namespace gradwire::nccl {
namespace {

/// The sample is this many runs of consecutive 32-bit words, spread over the piece.
constexpr std::size_t kSampleRuns = 16, kWordsPerRun = 16;
/// Each word is compared with the one that follows this many words later. Direct neighbors, as in
/// a convolution's kernel, can be so alike that f16's fraction bits would pass for exponent bits.
constexpr std::size_t kPartnerDistance = 16;
constexpr std::size_t kSparseSampleWords = 48;
/// This masks the signs of two 16-bit floats, since a product with zero leaves zeros of both signs.
constexpr std::uint32_t kMagnitudes = 0x7FFF7FFF;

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

/// Judges the type of a tensor from pairs of its 32-bit words.
class DtypeVotes {
 public:
  void add(std::uint32_t word, std::uint32_t partner) {
    const unsigned low = word & 0xFFFFU;
    const unsigned high = word >> 16U;
    bf16_.add(low, partner >> 16U);
    f16_.add(low, partner >> 16U);
    f32_.add(high, partner >> 16U);
    zero_lows_ += low == 0 ? 1 : 0;
    zero_highs_ += high == 0 ? 1 : 0;
    ++words_;
  }
  std::size_t words() const { return words_; }

  /// `wide` stands for f32, which not every size of a piece allows.
  std::optional<DType> winner(DType wide) const {
    // Autocast leaves the lower halves of f32 values zero, and small integers their upper halves.
    if (zero_lows_ == words_ || zero_highs_ == words_) return wide;
    if (bf16_.has_majority()) return DType::bf16;
    if (f32_.has_majority()) return wide;
    if (f16_.has_majority()) return DType::f16;
    if (zero_lows_ + zero_highs_ > words_ / 2) return wide;
    return std::nullopt;
  }

 private:
  ExponentVotes bf16_{8, 6}, f16_{5, 3}, f32_{8, 6};
  std::size_t words_ = 0, zero_lows_ = 0, zero_highs_ = 0;
};

/// An even sample of a sparse tensor holds hardly any values, so this searches for them.
DtypeVotes vote_on_nonzeros(ByteSpan piece) {
  DtypeVotes votes;
  std::uint32_t partner = 0;
  for (std::size_t at = 0; at + 4 <= piece.size() && votes.words() < kSparseSampleWords; at += 4) {
    const auto word = load<std::uint32_t>(&piece[at]);
    if ((word & kMagnitudes) == 0) continue;
    votes.add(word, partner);
    if ((word & kMagnitudes) >> 16U != 0) partner = word;
    at += 4 * kPartnerDistance;
  }
  return votes;
}

/// Returns whether the message consists of lines with equal flags. A line of
/// `kLine` bytes ends with its flag.
template <typename Flag, std::size_t kLine>
bool has_equal_flags(ByteSpan message) {
  if (message.size() < kLine) return false;
  const auto flag = load<Flag>(&message[kLine - sizeof(Flag)]);
  // The inner loop has no branch, so the compiler turns it into vector instructions.
  constexpr std::size_t kBatch = 512 / kLine;
  const std::size_t lines = message.size() / kLine;
  for (std::size_t first = 0; first < lines; first += kBatch) {
    Flag difference = 0;
    const std::size_t end = std::min(first + kBatch, lines);
    for (std::size_t line = first; line < end; ++line)
      difference |= flag ^ load<Flag>(&message[(line + 1) * kLine - sizeof(Flag)]);
    if (difference != 0) return false;
  }
  return true;
}

}  // namespace

std::optional<DType> guess_dtype(ByteSpan piece) {
  const std::size_t words_per_stride = piece.size() / 4 / kSampleRuns;
  if (piece.size() % 2 != 0 || words_per_stride < kWordsPerRun + kPartnerDistance)
    return std::nullopt;
  DtypeVotes votes;
  std::size_t zero_words = 0;
  for (std::size_t run = 0; run < kSampleRuns; ++run) {
    for (std::size_t i = 0; i < kWordsPerRun; ++i) {
      const std::uint8_t* const at = &piece[4 * (run * words_per_stride + i)];
      const auto word = load<std::uint32_t>(at);
      votes.add(word, load<std::uint32_t>(at + 4 * kPartnerDistance));
      zero_words += (word & kMagnitudes) == 0 ? 1 : 0;
    }
  }
  const DType wide = piece.size() % 4 == 0 ? DType::f32 : DType::bf16;
  if (2 * zero_words <= votes.words()) return votes.winner(wide);
  return vote_on_nonzeros(piece).winner(wide).value_or(wide);
}

transport::SendOptions send_options(ByteSpan message) {
  // NCCL sends such a message only when all its flags hold the number of the current step.
  return {
      .is_polled = has_equal_flags<std::uint64_t, 128>(message) ||
                   has_equal_flags<std::uint32_t, 8>(message),
  };
}

}  // namespace gradwire::nccl
