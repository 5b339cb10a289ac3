#include "lossless/chunk/sample.h"

#include <algorithm>
#include <cstring>

namespace gradwire::lossless {
namespace {

constexpr std::uint64_t kSampleRuns = 8;
constexpr std::uint64_t kLeastSample = 2048;  ///< elements that are not zero
constexpr std::uint64_t kMostSample = 8192;
constexpr std::uint64_t kSampleShare = 32;  ///< a sample is this part of a tensor, within these
constexpr std::uint64_t kMostSampledElements = 65536;

}  // namespace

template <typename Word>
Sample<Word>::Sample(const TensorView& tensor, std::uint64_t zeros, std::uint64_t group) {
  const std::uint64_t elements = tensor.data.size() / sizeof(Word);
  const std::uint64_t live = std::max<std::uint64_t>(elements - zeros, 1);
  const std::uint64_t wanted =
      std::clamp(elements / kSampleShare, kLeastSample, kMostSample) * (elements / live);
  const std::uint64_t least =
      (std::min(wanted, kMostSampledElements) + kSampleRuns - 1) / kSampleRuns;
  const std::uint64_t n = (least + group - 1) / group * group;
  if (elements <= kSampleRuns * n) {
    runs.push_back({0, static_cast<std::size_t>(elements)});
  } else {
    for (std::uint64_t k = 0; k < kSampleRuns; ++k) {
      const std::uint64_t first = (elements - n) / group * k / (kSampleRuns - 1) * group;
      runs.push_back({first, static_cast<std::size_t>(n)});
    }
  }
  words.resize(runs.size() * runs.front().n);
  Word* at = words.data();
  for (const Run& run : runs) {
    std::memcpy(at, tensor.data.data() + run.first * sizeof(Word), run.n * sizeof(Word));
    at += run.n;
  }
  zeros == 0 ? nonzero.fill(words.size()) : nonzero.mark_unequal<Word>(words, 0);
}

template struct Sample<std::uint16_t>;
template struct Sample<std::uint32_t>;
template struct Sample<std::uint64_t>;

}  // namespace gradwire::lossless
