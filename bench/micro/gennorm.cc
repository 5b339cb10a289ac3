// Tests the GenNorm paper's claim: a code built from a fitted generalized normal distribution is
// shorter than one built from a normal distribution (docs/papers/gennorm.md).
//   build/release/bench/gennorm_bench FILE.safetensors...
// kLegend explains the columns. Without files, it measures how much smaller a `gennorm` body would
// be if its code table came from the model.

#include "methods/gennorm/gennorm.h"

#include <algorithm>
#include <cmath>
#include <cstdio>
#include <filesystem>
#include <span>
#include <stdexcept>
#include <string>
#include <vector>

#include "base/numeric/counter_random.h"
#include "float_tensors.h"
#include "frame/tensor_body.h"
#include "gradwire/gennorm.h"
#include "lossy/codec/body.h"
#include "lossy/codec/code_values.h"
#include "methods/gennorm/distribution.h"
#include "methods/registry.h"
#include "stages/entropy/code_lengths.h"
#include "support/gennorm_decoder.h"
#include "support/gennorm_model.h"

namespace {

using namespace gradwire::lossy;
using gradwire::bench::read_tensors;

constexpr const char* kLegend =
    "Each tensor is fitted and quantized on its own. *Error* is the relative L2 error, and *beta* "
    "the median shape, weighted by elements. *Entropy* is that of the quantized values, in bits "
    "per value. The next three columns give the excess of an ideal code over it: for the GenNorm "
    "fitted by moments, for our refinement by a search with separate shapes for the two signs, and "
    "for a normal distribution of the same variance. All three know the fraction of exact zeros. "
    "The last four give the bits per value of Huffman codes of at most 11 bits, built from the "
    "counts and from those models. Tables and parameters are not counted.";

double huffman_bits(const Counts& counts, std::span<const std::uint64_t> weights) {
  const auto lengths = gradwire::entropy::code_lengths(weights);
  double bits = 0;
  for (std::size_t i = 0; i < counts.size(); ++i)
    bits += static_cast<double>(counts[i]) * lengths[i];
  return bits;
}

struct Sums {
  double values = 0, error = 0, square = 0;
  double entropy = 0, fitted = 0, refined = 0, normal = 0;
  double huffman = 0, huffman_fitted = 0, huffman_refined = 0, huffman_normal = 0;
  std::vector<std::pair<double, double>> betas;  ///< beta, values

  double median_beta() {
    std::ranges::sort(betas);
    double passed = 0;
    for (const auto& [beta, count] : betas)
      if ((passed += count) >= values / 2) return beta;
    return 0;
  }
};

void add(const std::vector<float>& tensor, const GennormOptions& options, Sums& sums) {
  GennormSymbols out;
  if (!quantise(tensor, options, out)) return;
  std::vector<float> back(tensor.size());
  dequantise(out, options, back);
  for (std::size_t i = 0; i < tensor.size(); ++i) {
    const double off = double{back[i]} - double{tensor[i]};
    sums.error += off * off;
    sums.square += double{tensor[i]} * double{tensor[i]};
  }
  const Counts counts = count_symbols(out.symbols, alphabet(options));
  const auto levels = levels_of(options, out.model.level_row);
  const ValueModel fitted = value_model(out.model);
  const auto weights = symbol_weights(*levels, fitted);
  const auto normal = symbol_weights(*levels, {2, fitted.spread, fitted.zeros, fitted.minus});
  refine_model(*levels, counts, out.model);
  const auto refined = symbol_weights(*levels, value_model(out.model));
  const auto n = static_cast<double>(tensor.size());
  sums.values += n;
  sums.betas.emplace_back(fitted.beta, n);
  sums.entropy += n * entropy_bits(counts);
  sums.fitted += n * coded_bits(counts, weights);
  sums.refined += n * coded_bits(counts, refined);
  sums.normal += n * coded_bits(counts, normal);
  sums.huffman += huffman_bits(counts, counts);
  sums.huffman_fitted += huffman_bits(counts, weights);
  sums.huffman_refined += huffman_bits(counts, refined);
  sums.huffman_normal += huffman_bits(counts, normal);
}

/// Bytes of the code tables in a body, whose values are a tensor body of their own.
std::size_t table_bytes(gradwire::ByteSpan bytes) {
  const Body body = read_body(bytes, {}, UINT64_MAX);
  gradwire::ByteReader values = body.sections[gradwire::frame::Section::values].reader();
  if (values.u8("values") == 0) return 0;  // stored
  const auto nested = gradwire::frame::read_tensor_body(values.rest(), 0, 0, false, UINT64_MAX);
  return nested[gradwire::frame::Section::tables].bytes.size();
}

void print_tables() {
  constexpr double kModelBytes = 11;
  std::printf(
      "| levels | elements | body | code table | smaller by the model |\n|---|---|---|---|---|\n");
  for (const unsigned levels : {15u, 63u}) {
    const auto method =
        parse_method("gennorm(levels=" + std::to_string(levels) + ")", Use::files).method;
    for (const std::uint64_t n : {1024u, 4096u, 16384u, 65536u}) {
      std::vector<float> values(static_cast<std::size_t>(n));
      for (std::size_t i = 0; i < n; ++i) {  // Laplace variables
        const std::uint64_t draw = gradwire::random_bits(1, i);
        const double size = -std::log((static_cast<double>(draw >> 11) + 1) * 0x1p-53);
        values[i] = static_cast<float>((draw & 1) == 0 ? size : -size);
      }
      CodeMemory codes;
      Coded coded;
      BodyMemory memory;
      gradwire::Bytes bytes;
      if (!code_values(values, method->pipeline().values, {1, 0}, codes, coded)) return;
      const std::size_t size =
          write_body({.dims = {&n, 1}}, coded, gradwire::frame::BodyEnd::none, 0, memory, bytes)
              .whole;
      bytes.resize(size + gradwire::frame::kTrailerSlack);
      const std::size_t table = table_bytes(gradwire::ByteSpan(bytes).first(size));
      const Counts counts = count_symbols(coded.symbols, levels);
      GennormSymbols fitted;
      if (!quantise(values, GennormOptions{.levels = levels}, fitted)) return;
      GennormModel& model = fitted.model;
      refine_model(coded.rule.table, counts, model);
      const auto weights = symbol_weights(coded.rule.table, value_model(model));
      const double longer = (huffman_bits(counts, weights) - huffman_bits(counts, counts)) / 8;
      std::printf(
          "| %u | %zu | %zu | %zu | %.2f %% |\n", levels, values.size(), size, table,
          100 * (static_cast<double>(table) - kModelBytes - longer) / static_cast<double>(size));
    }
  }
}

struct Row {
  const char* name;
  GennormOptions options;
};
const std::vector<Row> kRows{
    {"lloyd 15", {.levels = 15}},
    {"lloyd 15 M=2", {.levels = 15, .weight_power = 2}},
    {"lloyd 63", {.levels = 63}},
    {"uniform 65 step 0.25", {.grid = Grid::uniform, .levels = 65, .step = 0.25F}},
    {"uniform 255 step 0.1", {.grid = Grid::uniform, .levels = 255, .step = 0.1F}},
    {"floats 1+3+2 least error", {.grid = Grid::float_bits}},
    {"floats 1+3+2 largest", {.grid = Grid::float_bits, .bias = FloatBias::largest}},
    {"floats 1+2+1 least error",
     {.grid = Grid::float_bits, .exponent_bits = 2, .fraction_bits = 1}},
    {"floats 1+2+1 largest",
     {.grid = Grid::float_bits,
      .exponent_bits = 2,
      .fraction_bits = 1,
      .bias = FloatBias::largest}},
    {"floats 1+5+2 largest",
     {.grid = Grid::float_bits,
      .exponent_bits = 5,
      .fraction_bits = 2,
      .bias = FloatBias::largest}},
};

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
    const gradwire::GennormFit fit = gradwire::fit_gennorm(tensor.values);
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
    print_tables();
    return 0;
  }
  if (!std::all_of(paths + 1, paths + count, is_usable)) return 1;
  std::printf(
      "%s\n\n| file | grid | error | beta | entropy | GenNorm | refined | normal | Huffman: counts "
      "| Huffman: GenNorm | Huffman: refined | Huffman: normal |\n",
      kLegend);
  std::printf("|---|---|--:|--:|--:|--:|--:|--:|--:|--:|--:|--:|\n");
  for (int i = 1; i < count; ++i) {
    const auto tensors = read_tensors(paths[i]);
    const std::string name = std::filesystem::path(paths[i]).stem();
    for (const Row& row : kRows) {
      Sums sums;
      for (const auto& tensor : tensors) add(tensor.values, row.options, sums);
      std::printf(
          "| %s | %s | %.4f | %.2f | %.3f | +%.1f%% | +%.1f%% | +%.1f%% | %.3f | %.3f | %.3f | "
          "%.3f |\n",
          name.c_str(), row.name, std::sqrt(sums.error / sums.square), sums.median_beta(),
          sums.entropy / sums.values, 100 * (sums.fitted / sums.entropy - 1),
          100 * (sums.refined / sums.entropy - 1), 100 * (sums.normal / sums.entropy - 1),
          sums.huffman / sums.values, sums.huffman_fitted / sums.values,
          sums.huffman_refined / sums.values, sums.huffman_normal / sums.values);
    }
  }
  std::printf("\nThese shares of the nonzero values exceed four times their tensor's RMS:\n\n");
  for (int i = 1; i < count; ++i) print_tails(paths[i]);
  return 0;
}
