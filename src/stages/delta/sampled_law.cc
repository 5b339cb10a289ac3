#include "stages/delta/sampled_law.h"

#include <algorithm>
#include <bit>
#include <cmath>
#include <span>

#include "stages/delta/rest.h"

namespace gradwire::delta {
namespace {

/// A further question must save the bits of its code's parameters, and pay for its time. That grows
/// with its answers, and more so with their bits. Steps of bytes consist of little but answers, so
/// they get a lower price.
double price_of_question(std::uint64_t asked, double answer_bits, unsigned width) noexcept {
  const double time = 0.002 * static_cast<double>(asked) + 0.012 * answer_bits;
  return law_bits(1) - law_bits(0) + (width == 8 ? time / 3 : time);
}

/// If all steps are larger than this, no chain of questions takes a noticeable part of them.
constexpr std::uint64_t kBeyondQuestions = 1024;
/// Sizes below 2^kExactBits have a bucket each, and every further octave has half as many.
constexpr unsigned kExactBits = 4;

struct SizeGroup {
  std::uint64_t size;  ///< the mean
  std::uint64_t count;
};

unsigned rest_length(std::uint64_t rest, unsigned low_bits, unsigned width) noexcept {
  const auto ones = static_cast<unsigned>(std::min<std::uint64_t>(rest >> low_bits, kMostOnes));
  return ones + (ones < kMostOnes ? 1 + low_bits : width);
}

struct RestFit {
  unsigned low_bits = 0;
  std::uint64_t bits = UINT64_MAX;
};

/// Tries the numbers of low bits from `first` to `last`.
RestFit fit_rests(std::span<const SizeGroup> groups, unsigned least, unsigned first, unsigned last,
                  unsigned width) noexcept {
  RestFit best;
  for (unsigned low_bits = first; low_bits <= std::min({last, width - 1, kMaxRestBits});
       ++low_bits) {
    std::uint64_t bits = 0;
    for (const SizeGroup& group : groups)
      bits += group.count * rest_length(group.size - least, low_bits, width);
    if (bits < best.bits) best = {.low_bits = low_bits, .bits = bits};
  }
  return best;
}

}  // namespace

void SizeHistogram::note(std::uint64_t size) {
  const auto dropped = static_cast<unsigned>(std::bit_width(size >> kExactBits));
  const std::size_t index = (dropped << (kExactBits - 1)) + (size >> dropped);
  if (index >= buckets_.size()) buckets_.resize(index + 1);
  ++buckets_[index].count;
  buckets_[index].sum += static_cast<double>(size);
}

Law SizeHistogram::fit(unsigned width) const {
  std::vector<SizeGroup> groups;
  groups.reserve(buckets_.size());
  std::uint64_t asked = 0;
  for (const Bucket& bucket : buckets_) {
    if (bucket.count == 0) continue;
    const double mean = bucket.sum / static_cast<double>(bucket.count);
    groups.push_back({.size = static_cast<std::uint64_t>(std::round(mean)), .count = bucket.count});
    asked += bucket.count;
  }
  const auto widest = static_cast<unsigned>(std::bit_width(groups.back().size));
  std::span<const SizeGroup> larger = groups;
  Law law;
  Law best;
  law.changes = true;
  double questions = 0;
  double least = 0;
  for (; law.depth <= kMaxDepth; ++law.depth) {
    std::uint64_t above = asked;
    if (larger.front().size == law.depth) {
      above -= larger.front().count;
      larger = larger.subspan(1);
    }
    law.codes[law.depth] = fit_run(asked, above, true);
    const double answer_bits = run_cost(law.codes[law.depth], asked, above);
    questions += answer_bits + price_of_question(asked, answer_bits, width);
    const RestFit rest = law.depth == 0
                             ? fit_rests(larger, 1, 0, widest, width)
                             : fit_rests(larger, law.depth + 1, std::max(law.rest_bits, 1U) - 1,
                                         law.rest_bits + 1, width);
    law.rest_bits = rest.low_bits;
    const double bits = questions + static_cast<double>(rest.bits);
    if (law.depth == 0 || bits < least) {
      least = bits;
      best = law;
    }
    if (larger.empty() || larger.front().size > kBeyondQuestions) break;
    asked = above;
  }
  return best;
}

SizeCosts::SizeCosts(const Law& law, unsigned width) noexcept
    : least_(law.depth + 1), rest_bits_(law.rest_bits), width_(width) {
  double passed = 0;  // the answers yes so far, and the sign
  for (unsigned j = 0; j <= law.depth; ++j) {
    // A one covers 2^b common flags, and a rare flag's code covers nearly half as many on average.
    const RunCode& code = law.codes[j];
    const double common = 1 / static_cast<double>(std::uint64_t{1} << code.low_bits);
    const double rare = 1 + code.low_bits - 0.45 * (1 - common);
    without_rest_[j] = passed + (code.rare ? common : rare);
    passed += (code.rare ? rare : common) + (j == 0 ? 1 : 0);
  }
  without_rest_[least_] = passed;
}

double SizeCosts::operator()(std::uint64_t size) const noexcept {
  const std::uint64_t told = std::min<std::uint64_t>(size, least_);
  return without_rest_[told] + (size < least_ ? 0 : rest_length(size - told, rest_bits_, width_));
}

}  // namespace gradwire::delta
