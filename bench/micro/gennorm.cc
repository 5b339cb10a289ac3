// Tests the GenNorm paper's claim: a code built from a fitted generalized normal distribution is
// shorter than one built from a normal distribution (docs/papers/gennorm.md).
//   build/release/bench/gennorm_bench FILE.safetensors...
// kLegend explains the columns.

#include "gradwire/gennorm.h"

#include <algorithm>
#include <cmath>
#include <cstdio>
#include <filesystem>
#include <span>
#include <stdexcept>
#include <string>
#include <vector>

#include "float_tensors.h"
#include "gradwire/compress.h"
#include "gradwire/methods.h"
#include "lossless/tensor_encoder.h"
#include "stages/gennorm/fp8_model.h"

namespace {

using namespace gradwire;
using bench::read_tensors;
using gennorm::ByteWeights;

constexpr const char* kLegend =
    "Each tensor is scaled by a power of two so that its largest value fits, rounded to fp8, and "
    "compressed on its own. *Beta* is the median of the fitted shapes, weighted by elements. "
    "*Entropy* is that of the fp8 values. The last three columns are whole frames, with their "
    "headers, code tables and checksums: with a Huffman code from the counts, from the fitted "
    "GenNorm (`tables=gennorm`), and from a normal distribution of the same variance. Both models "
    "know the share of zeros. All sizes are bits per value.";

/// Rounds to the nearest number, and to the even one in a tie.
Bytes quantized(const std::vector<float>& values, DType dtype) {
  const std::vector<double> magnitudes = gennorm::fp8_magnitudes(dtype);
  double largest = 0;
  for (const float value : values) largest = std::max<double>(largest, std::abs(value));
  const int shift = largest == 0 ? 0 : std::ilogb(magnitudes.back() / largest);
  Bytes bytes;
  for (const float value : values) {
    const double size = std::ldexp(std::abs(double{value}), shift);
    std::size_t bits = std::ranges::lower_bound(magnitudes, size) - magnitudes.begin();
    const double middle = bits == 0 ? -1 : (magnitudes[bits - 1] + magnitudes[bits]) / 2;
    if (size < middle || (size == middle && bits % 2 == 1)) --bits;
    bytes.push_back(static_cast<std::uint8_t>(bits | (std::signbit(value) ? 128 : 0)));
  }
  return bytes;
}

/// No option takes a normal model, so this hands its code to the library's encoder.
Bytes frame_under_normal_model(const TensorView& tensor, const ByteWeights& counts) {
  double squares = 0, n = 0;
  for (const auto [value, count] : gennorm::magnitudes_in(tensor.dtype, counts)) {
    squares += count * value * value;
    n += count;
  }
  const Gennorm normal{.beta = 2, .alpha = std::sqrt(2 * squares / n)};
  lossless::Plans plans;
  plans.best.header = lossless::plain_header(tensor);
  plans.best.header.planes[0].mode = frame::PlaneMode::coded;
  plans.best.tables = {
      {.values = entropy::code_lengths(gennorm::symbol_weights(tensor.dtype, counts, normal))}};
  lossless::EncoderMemory memory;
  Bytes frame;
  lossless::encode_planned(tensor, {}, false, plans, memory, frame);
  return frame;
}

double checked_bits(const Bytes& frame, const Bytes& values) {
  if (decompress(frame).data != values) throw std::runtime_error("a frame gave other values back");
  return 8 * static_cast<double>(frame.size());
}

struct Sums {
  double values = 0, entropy = 0, counted = 0, fitted = 0, normal = 0;
  std::vector<std::pair<double, double>> betas;  ///< beta, values

  double median_beta() {
    std::ranges::sort(betas);
    double passed = 0;
    for (const auto& [beta, count] : betas)
      if ((passed += count) >= values / 2) return beta;
    return 0;
  }
};

void add(const bench::Tensor& original, DType dtype, Sums& sums) {
  const Bytes values = quantized(original.values, dtype);
  ByteWeights counts{};
  for (const std::uint8_t value : values) ++counts[value];
  const auto magnitudes = gennorm::magnitudes_in(dtype, counts);
  if (magnitudes.empty()) return;
  const TensorView tensor{.dtype = dtype, .shape = original.shape, .data = values};
  const auto bits_under = [&](const char* spec) {
    return checked_bits(compress(tensor, parse_method(spec)), values);
  };
  const auto n = static_cast<double>(values.size());
  sums.values += n;
  sums.betas.emplace_back(gennorm::most_likely(magnitudes).beta, n);
  for (const std::uint64_t count : counts) {
    const auto times = static_cast<double>(count);
    if (count > 0) sums.entropy += times * std::log2(n / times);
  }
  sums.counted += bits_under("lossless(coder=huffman,tables=dynamic)");
  sums.fitted += bits_under("lossless(tables=gennorm)");
  sums.normal += checked_bits(frame_under_normal_model(tensor, counts), values);
}

void print_codes(const char* path) {
  const auto tensors = read_tensors(path);
  for (const DType dtype : {DType::f8_e5m2, DType::f8_e4m3}) {
    Sums sums;
    for (const auto& tensor : tensors) add(tensor, dtype, sums);
    std::printf("| %s | %s | %.2f | %.3f | %.3f | %.3f | %.3f |\n",
                std::filesystem::path(path).stem().c_str(), std::string(dtype_name(dtype)).c_str(),
                sums.median_beta(), sums.entropy / sums.values, sums.counted / sums.values,
                sums.fitted / sums.values, sums.normal / sums.values);
  }
}

void print_tails(const char* path) {
  double nonzero = 0, observed = 0, predicted = 0;
  for (const auto& tensor : read_tensors(path)) {
    double n = 0, squares = 0;
    for (const double value : tensor.values) {
      n += value != 0 ? 1 : 0;
      squares += value * value;
    }
    if (n == 0) continue;
    const double limit = 4 * std::sqrt(squares / n);
    for (const double value : tensor.values) observed += std::abs(value) > limit ? 1 : 0;
    const GennormFit fit = fit_gennorm(tensor.values);
    predicted += n * 2 * Gennorm{.beta = fit.beta, .alpha = fit.alpha}.below(-limit);
    nonzero += n;
  }
  std::printf("- %s: %.2f%% observed, %.2f%% by GenNorm, %.3f%% by a normal distribution\n",
              std::filesystem::path(path).stem().c_str(), 100 * observed / nonzero,
              100 * predicted / nonzero, 100 * std::erfc(4 / std::sqrt(2.0)));
}

/// Reports a file that the tables could not describe.
bool is_usable(const char* path) try {
  bool has_nonzero = false;
  for (const auto& tensor : read_tensors(path)) {
    for (const float value : tensor.values) {
      if (!std::isfinite(value)) throw std::runtime_error("a tensor holds NaN or infinity");
      has_nonzero = has_nonzero || value != 0;
    }
  }
  if (!has_nonzero) throw std::runtime_error("the file has no nonzero f32, bf16 or f16 values");
  return true;
} catch (const std::exception& error) {
  std::fprintf(stderr, "gennorm_bench: %s: %s\n", path, error.what());
  return false;
}

}  // namespace

int main(int count, char** paths) {
  if (count == 1) {
    std::fputs("usage: gennorm_bench FILE.safetensors...\n", stderr);
    return 2;
  }
  if (!std::all_of(paths + 1, paths + count, is_usable)) return 1;
  std::printf(
      "%s\n\n| file | dtype | beta | entropy | Huffman: counts | Huffman: GenNorm | Huffman: "
      "normal "
      "|\n|---|---|--:|--:|--:|--:|--:|\n",
      kLegend);
  for (int i = 1; i < count; ++i) print_codes(paths[i]);
  std::printf("\nThese shares of the nonzero values exceed four times their tensor's RMS:\n\n");
  for (int i = 1; i < count; ++i) print_tails(paths[i]);
  return 0;
}
