#include "nccl/history/fingerprint.h"

#include <algorithm>
#include <cstdlib>

namespace gradwire::nccl::history {
namespace {

/// Two samples are close if they differ by at most this many units in the last place. About 2% of
/// the pairs of independent bf16 gradients are.
constexpr unsigned kCloseUnits = 8;
constexpr unsigned kMinCloseSamples = 6;

// Signs survive nearly every optimizer step. Data without signs needs the other two keys.
std::array<std::uint32_t, 3> similarity_keys_of(const Fingerprint& print) {
  std::uint64_t signs = print.bytes;
  std::uint64_t upper_bytes = print.bytes;
  std::uint64_t values = print.bytes;
  for (const unsigned sample : print.samples) signs = signs << 1U | sample >> 15U;
  for (std::size_t i = 0; i < print.samples.size(); i += 3)
    upper_bytes = upper_bytes * 263 + (unsigned{print.samples[i]} >> 8U);
  for (const std::size_t i : {4, 16, 28}) values = values << 16U | print.samples[i];
  const auto folded = [](std::uint64_t key) {
    return static_cast<std::uint32_t>(key * 0x9E3779B97F4A7C15 >> 32U);
  };
  return {folded(signs), folded(upper_bytes), folded(values)};
}

}  // namespace

Fingerprint fingerprint_of(ByteSpan block, std::uint64_t hash) {
  Samples samples{};
  // An odd stride does not stay in one column of a matrix. The samples avoid the second half of
  // each 8 bytes, where NCCL's protocol LL has its flags.
  const std::size_t stride = 8 * ((block.size() / samples.size() / 8 - 1) | 1U);
  for (std::size_t i = 0; i < samples.size(); ++i)
    samples[i] = load<std::uint16_t>(&block[i * stride + 2]);
  return fingerprint_of(samples, block.size(), hash);
}

Fingerprint fingerprint_of(const Samples& samples, std::size_t bytes, std::uint64_t hash) {
  Fingerprint print{.hash = hash, .bytes = static_cast<std::uint32_t>(bytes), .samples = samples};
  print.similarity_keys = similarity_keys_of(print);
  return print;
}

std::optional<unsigned> distance(const Fingerprint& a, const Fingerprint& b) {
  unsigned compared = 0;
  unsigned close = 0;
  unsigned sum = 0;
  for (std::size_t i = 0; i < a.samples.size(); ++i) {
    const auto difference = static_cast<unsigned>(std::abs(a.samples[i] - b.samples[i]));
    // Sparse gradients share their zeros and nothing else.
    const bool counts = ((unsigned{a.samples[i]} | b.samples[i]) & 0x7FFFU) != 0;
    compared += counts ? 1 : 0;
    close += counts && difference <= kCloseUnits ? 1 : 0;
    sum += std::min(difference, 2 * kCloseUnits);
  }
  if (a.bytes != b.bytes || close < kMinCloseSamples || 8 * close < 3 * compared)
    return std::nullopt;
  return sum;
}

bool is_roughly_similar(const Fingerprint& a, const Fingerprint& b) {
  constexpr int kRoughUnits = 255;
  unsigned positive = 0;
  unsigned negative = 0;
  unsigned close = 0;
  for (std::size_t i = 0; i < a.samples.size(); ++i) {
    const auto [low, high] = std::minmax(a.samples[i], b.samples[i]);
    positive += low > 0 && high < 0x8000 ? 1 : 0;
    negative += low > 0x8000 ? 1 : 0;
    close += high - low <= kRoughUnits ? 1 : 0;
  }
  // Independent blocks agree in 27 signs once in 18,000 times, provided that both signs occur.
  return a.bytes == b.bytes && positive + negative >= 27 && std::min(positive, negative) >= 4 &&
         close >= 18;
}

}  // namespace gradwire::nccl::history
