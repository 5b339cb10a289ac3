#include "lossless/scaled/chunk_groups.h"

#include <algorithm>
#include <numeric>

#include "base/simd/fetch.h"
#include "lossless/chunk/chunk_encoder.h"
#include "lossless/scaled/side_info.h"
#include "stages/entropy/fixed_log2.h"
#include "stages/split/words.h"

namespace gradwire::lossless {
namespace {

/// Bin 0 counts zeros, and the plan's window starts at kWindowBin.
constexpr int kExponentBins = 96, kWindowBin = 32;
/// One table remains for the counts of significant bits.
constexpr std::size_t kMaxGroups = entropy::kMaxTables - 1;
/// The stride is prime, so that it does not follow the columns.
constexpr std::size_t kExponentStride = 127;
constexpr std::size_t kSamplesAhead = 32;
/// A new group must save this much on a chunk's sample. Noise and a table account for about 20
/// bits.
constexpr std::int64_t kMinGroupGain = 48U << entropy::kLog2Bits;

using ExponentBins = std::array<std::uint32_t, kExponentBins>;

struct SampledChunk {
  std::size_t number = 0, group = 0;
  ExponentBins counts{};
  std::int64_t own_cost = 0;  ///< This is the cost under a code of its own.
  std::int64_t excess = 0;    ///< The group's code adds this to it.
};

/// Returns ideal code lengths in fixed point. An empty bin counts as an eighth of a value.
ExponentBins ideal_lengths(const ExponentBins& counts) {
  const std::uint32_t all =
      entropy::fixed_log2(8 * std::accumulate(counts.begin(), counts.end(), std::uint64_t{1}));
  ExponentBins lengths{};
  std::ranges::transform(counts, lengths.begin(), [all](std::uint64_t count) {
    return count == 0 ? all : all - entropy::fixed_log2(8 * count);
  });
  return lengths;
}

/// A chunk's 517 samples of at most 2^22 each fit into 32 bits.
std::int64_t cost_under(const ExponentBins& lengths, const SampledChunk& chunk) {
  return std::inner_product(lengths.begin(), lengths.end(), chunk.counts.begin(), std::uint32_t{0});
}

template <typename Word>
std::vector<SampledChunk> sample_chunks(const TensorView& tensor, const Plan& plan) {
  const frame::TensorHeader& header = plan.header;
  const FloatFormat format = float_format(tensor.dtype);
  std::vector<SampledChunk> chunks;
  for (std::size_t c = 0; c < header.chunk_count(); ++c) {
    const ByteSpan data = tensor.data.subspan(c * header.chunk_elements * sizeof(Word),
                                              header.chunk_size(c) * sizeof(Word));
    if (is_constant(data, sizeof(Word))) continue;
    SampledChunk chunk{.number = c};
    for (std::size_t at = 0; at < data.size(); at += kExponentStride * sizeof(Word)) {
      fetch_ahead(&data[at], 1, kSamplesAhead * kExponentStride * sizeof(Word));
      const auto word = std::uint64_t{load<Word>(&data[at])};
      const auto exponent =
          static_cast<int>(word >> format.fraction_bits & ((1U << format.exponent_bits) - 1));
      const int bin = std::clamp(exponent - plan.base + kWindowBin, 1, kExponentBins - 1);
      ++chunk.counts[bin * static_cast<int>(word != 0)];
    }
    if (!header.scaled.has_zero || has_dead(plan.grid)) chunk.counts[0] = 0;
    chunk.own_cost = cost_under(ideal_lengths(chunk.counts), chunk);
    chunks.push_back(chunk);
  }
  return chunks;
}

/// Runs a step of K-means, and returns the counts of the groups that still have chunks.
std::vector<ExponentBins> regroup(std::vector<ExponentBins> centers,
                                  std::span<SampledChunk> chunks) {
  std::ranges::transform(centers, centers.begin(), ideal_lengths);
  std::vector<ExponentBins> sums;
  std::vector<std::size_t> new_numbers(centers.size(), SIZE_MAX);
  for (SampledChunk& chunk : chunks) {
    std::pair<std::int64_t, std::size_t> best{INT64_MAX, 0};
    for (std::size_t g = 0; g < centers.size(); ++g)
      best = std::min(best, {cost_under(centers[g], chunk), g});
    chunk.group = new_numbers[best.second] = std::min(new_numbers[best.second], sums.size());
    if (chunk.group == sums.size()) sums.emplace_back();
    ExponentBins& sum = sums[chunk.group];
    std::ranges::transform(sum, chunk.counts, sum.begin(), std::plus<>());
  }
  std::ranges::transform(sums, centers.begin(), ideal_lengths);
  for (SampledChunk& chunk : chunks)
    chunk.excess = cost_under(centers[chunk.group], chunk) - chunk.own_cost;
  return sums;
}

/// Returns the smallest shift of the window that covers as many exponents as any.
std::int32_t best_shift(const ExponentBins& counts, int window) {
  const auto score = [&](int first) {
    const auto covered = std::span(counts).subspan(first, window);
    return std::pair(std::accumulate(covered.begin(), covered.end(), std::uint64_t{0}),
                     -std::abs(first - kWindowBin));
  };
  int best = kWindowBin;
  // The outer bins also hold whatever lies beyond them.
  for (int first = 2; first + window < kExponentBins; ++first)
    if (score(first) > score(best)) best = first;
  return best - kWindowBin;
}

}  // namespace

void group_chunks(const TensorView& tensor, Plan& plan) {
  const frame::TensorHeader& header = plan.header;
  const ScaledParameters& p = header.scaled;
  if (header.pipeline != frame::Pipeline::scaled || header.chunk_count() < 2) return;
  if (p.has_scales || p.sign_mode != SignMode::raw || p.step_log2 != 0 || header.factor != 0)
    return;
  std::vector<SampledChunk> chunks = split::with_word(
      tensor.dtype, [&]<typename Word>(Word) { return sample_chunks<Word>(tensor, plan); });
  if (chunks.size() < 2) return;

  // The chunk that its group serves worst starts the next group.
  std::vector<ExponentBins> groups = regroup(std::vector<ExponentBins>(1), chunks);
  for (std::size_t round = 1; round < kMaxGroups; ++round) {
    const auto worst = std::ranges::max_element(chunks, {}, &SampledChunk::excess);
    if (worst->excess < kMinGroupGain) break;
    groups.push_back(worst->counts);
    groups = regroup(std::move(groups), chunks);
  }
  if (groups.size() < 2) return;
  plan.groups.assign(header.chunk_count(), 0);
  for (const SampledChunk& chunk : chunks)
    plan.groups[chunk.number] = static_cast<std::uint8_t>(chunk.group);
  for (const ExponentBins& counts : groups)
    plan.shifts.push_back(best_shift(counts, static_cast<int>(p.window)));
}

}  // namespace gradwire::lossless
