#include "lossy/select/joint_top_k.h"

#include <algorithm>

#include "lossy/select/gather.h"
#include "lossy/select/magnitude.h"

namespace gradwire::lossy {
namespace {

/// The 31 bits of a magnitude are three digits, of which the first two have 11 bits.
constexpr std::array<unsigned, 4> kDigitEdges{31, 20, 9, 0};

std::size_t digit_of(std::uint32_t word, std::size_t digit) noexcept {
  return (word & ((1U << kDigitEdges[digit]) - 1)) >> kDigitEdges[digit + 1];
}

}  // namespace

JointTopK::JointTopK(std::span<const float> values, std::size_t first, std::size_t total,
                     const SelectOptions& options)
    : values_(values), options_(options) {
  const auto sample = options.selector == Selector::sampled_top_k && options.count < total
                          ? strided_sample(total, options)
                          : std::nullopt;
  if (sample) {
    is_sampled_ = true;
    const std::size_t start = (sample->start + sample->stride - first % sample->stride);
    take_sample(values, start % sample->stride, sample->stride, sample_.words);
    sample_.rank = sample->rank;
  }
  // A threshold that more than 1.3 k values reach is discarded, so no more are ever needed.
  largest_.rank = is_sampled_ ? options.count + options.count / 3 + 1 : options.count;
}

JointTopK::Histogram JointTopK::histogram_of(const Search& search) {
  Histogram histogram;
  for (const std::uint32_t word : search.words) ++histogram.bins[digit_of(word, search.digit)];
  return histogram;
}

std::size_t JointTopK::narrow(Search& search, std::span<const Message> messages,
                              Histogram Message::* histogram) {
  std::size_t bin = kBins - 1;
  for (; bin > 0; --bin) {
    std::uint64_t count = 0;
    for (const Message& message : messages) count += (message.*histogram).bins[bin];
    if (count >= search.rank) break;
    search.rank -= count;
  }
  const std::size_t digit = search.digit;
  std::size_t kept = 0;
  std::size_t above = 0;
  for (const std::uint32_t word : search.words) {
    search.words[kept] = word;
    kept += static_cast<std::size_t>(digit_of(word, digit) == bin);
    above += static_cast<std::size_t>(digit_of(word, digit) > bin);
  }
  search.above += above;
  search.words.resize(kept);
  search.prefix |= static_cast<std::uint32_t>(bin << kDigitEdges[++search.digit]);
  return bin;
}

JointTopK::Message JointTopK::message() const {
  Message message{.values = histogram_of(largest_), .sample = {}};
  if (round_ == 0) {
    for (const float maximum : options_.line_maxima)
      ++message.values.bins[digit_of(magnitude(maximum), 0)];
  }
  if (round_ + 1 < kRounds) {
    message.sample = histogram_of(sample_);
  } else if (is_sampled_) {
    std::uint32_t low = sample_.prefix;
    for (std::uint32_t& count : message.reaching) {
      count = static_cast<std::uint32_t>(
          std::ranges::count_if(candidates_, [low](std::uint32_t word) { return word >= low; }));
      low = lowered(low);
    }
  }
  return message;
}

void JointTopK::take(std::span<const Message> messages, std::size_t own, SelectScratch& scratch) {
  if (++round_ == kRounds) return finish(messages, own);  // NOLINT(*-void-value)
  narrow(sample_, messages, &Message::sample);
  narrow(largest_, messages, &Message::values);
  if (round_ > 1) return;
  gather(values_, options_.line_maxima, std::max(largest_.prefix, 1U), scratch, indices_);
  candidates_.resize(indices_.size());
  std::ranges::transform(indices_, candidates_.begin(),
                         [this](std::uint32_t i) { return magnitude(values_[i]); });
  largest_ = {.words = candidates_, .rank = options_.count};
}

Indices JointTopK::take_selection(SelectScratch& scratch) {
  keep_largest(candidates_, count_, scratch, indices_);
  return std::move(indices_);
}

void JointTopK::finish(std::span<const Message> messages, std::size_t own) {
  // Ties go to the lower index, and so to the earlier slices.
  const std::size_t bin = narrow(largest_, messages, &Message::values);
  std::uint64_t ties = largest_.rank;
  for (const Message& earlier : messages.first(own))
    ties -= std::min<std::uint64_t>(ties, earlier.values.bins[bin]);
  count_ = largest_.above + std::min<std::uint64_t>(ties, largest_.words.size());
  for (std::size_t i = 0; is_sampled_ && sample_.prefix > 0 && i <= kMostLowerings; ++i) {
    std::size_t reaching = 0;
    for (const Message& message : messages) reaching += message.reaching[i];
    if (is_scarce(reaching, options_.count)) continue;
    if (!is_surplus(reaching, options_.count)) count_ = messages[own].reaching[i];
    return;
  }
}

}  // namespace gradwire::lossy
