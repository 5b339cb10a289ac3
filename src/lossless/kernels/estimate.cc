#include "lossless/kernels/estimate.h"

#include <algorithm>

#include "stages/entropy/information.h"
#include "stages/entropy/integer_array.h"
#include "stages/predict/conv/kernels_fit.h"

namespace gradwire::lossless {
namespace {

constexpr std::uint64_t kFitElements = 36864;
constexpr std::uint64_t kEffortElements = 2048;  ///< enough to compare four efforts

}  // namespace

template <typename Word>
predict::Taps fit_kernels(const TensorView& tensor, const KernelParameters& p) {
  // A contiguous piece from the middle: neighbouring kernels differ as much as distant ones.
  const std::uint64_t group = p.taps * p.inner;
  const std::uint64_t groups = tensor.data.size() / sizeof(Word) / group;
  const std::uint64_t used = std::min(groups, std::max<std::uint64_t>(1, kFitElements / group));
  std::vector<Word> buffer;
  const auto n = static_cast<std::size_t>(used * group);
  const Word* words = load_words(tensor, (groups - used) / 2 * group, n, buffer);
  return predict::fit_taps(tensor.dtype, p, words, n);
}

template <typename Word>
KernelSample<Word>::KernelSample(DType dtype, const Sample<Word>& sample, const KernelParameters& p,
                                 const predict::Taps& taps) {
  const auto group = static_cast<std::size_t>(p.taps * p.inner);
  std::size_t live = 0;
  const Word* words = sample.words.data();
  Bytes side;
  ByteWriter writer(side);
  for (const auto& run : sample.runs) {
    const Word* from = words;
    words += run.n;
    const std::size_t n = run.n / group * group;
    if (n == 0 || live >= kEffortElements) continue;
    Piece& piece = pieces.emplace_back();
    piece.n = n;
    predict::turn_kernels(p, from, n, piece.kernels);
    piece.scales.resize(n / static_cast<std::size_t>(p.taps));
    predict::fit_kernel_scales(dtype, p, taps, piece.kernels, piece.scales);
    const auto zeros = static_cast<std::size_t>(std::count(from, from + n, Word{0}));
    if (zeros > 0) {
      std::vector<std::uint8_t> flags(n);
      piece.mask.resize(n);
      for (std::size_t i = 0; i < n; ++i) {
        flags[i] = from[i] == 0;
        piece.mask[i] = flags[i] ^ 1;
      }
      entropy::write_flags(flags, writer);
    }
    entropy::write_integers(piece.scales, writer);
    elements += n;
    live += n - zeros;
  }
  side_bits = 8 * side.size();
}

template <typename Word>
std::uint64_t estimate_kernels(KernelSample<Word>& sample, const Plan& plan) {
  const KernelParameters& p = plan.header.kernels;
  const DType dtype = plan.header.dtype;
  std::array<std::array<std::uint32_t, 256>, 3> counts{};
  std::uint64_t bits = sample.side_bits;
  Scratch& scratch = sample.scratch;
  for (auto& piece : sample.pieces) {
    const std::size_t n = piece.n;
    predict::KernelSymbols<Word> chunk{
        Scratch::sized(scratch.symbols, n), 0, 0, Scratch::sized<Word>(scratch.records, n),
        Scratch::sized(scratch.second, n),  0};
    scratch.raw.resize(n * (sizeof(Word) + 1) + 64);
    scratch.escapes.clear();
    BitWriter raw(scratch.raw.data());
    const predict::KernelRun run{dtype,
                                 &p,
                                 &plan.taps,
                                 piece.scales.data(),
                                 piece.mask.empty() ? nullptr : piece.mask.data(),
                                 n};
    predict::apply_kernels(run, piece.kernels, chunk, raw, scratch.escapes);
    for (std::size_t i = 0; i < chunk.count; ++i)
      ++counts[i < chunk.first_tap ? 0 : 1][chunk.symbols[i]];
    if (p.counted) {
      for (std::size_t i = 0; i < chunk.count; ++i) ++counts[2][chunk.second[i]];
    } else {
      bits += chunk.count * (p.kept - predict::kernel_fraction(dtype));
    }
    bits += 8 * (raw.finish() + scratch.escapes.size());
  }
  if (sample.elements == 0) return UINT64_MAX;
  for (const auto& sequence : counts) bits += entropy::information_bits<std::uint32_t>(sequence);
  // Huffman's loss and the tables: about 0.03 bit an element.
  bits += sample.elements / 32;
  Bytes taps;
  ByteWriter writer(taps);
  predict::write_taps(plan.taps, writer);
  const std::uint64_t fixed_bytes = taps.size() + predict::kernel_alphabet(plan.taps.effort) + 8;
  const std::uint64_t n = plan.header.elements;
  return n / sample.elements * bits + n % sample.elements * bits / sample.elements +
         8 * fixed_bytes;
}

#define GRADWIRE_ESTIMATE(Word)                                                         \
  template predict::Taps fit_kernels<Word>(const TensorView&, const KernelParameters&); \
  template struct KernelSample<Word>;                                                   \
  template std::uint64_t estimate_kernels<Word>(KernelSample<Word>&, const Plan&);
GRADWIRE_ESTIMATE(std::uint16_t)
GRADWIRE_ESTIMATE(std::uint32_t)
#undef GRADWIRE_ESTIMATE

}  // namespace gradwire::lossless
