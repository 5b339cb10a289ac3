#include "lossless/hybrid_huffman/k_means.h"

#include <algorithm>
#include <numeric>

#include "lossless/hybrid_huffman/exponent_prediction.h"
#include "lossless/hybrid_huffman/symbols.h"
#include "lossless/hybrid_huffman/workspace.h"
#include "stages/entropy/code_lengths.h"

namespace gradwire::lossless::hybrid_huffman {
namespace {

/// Pieces are shorter than blocks, so that small files give many different vectors.
constexpr std::size_t kPieceValues = 4096;
constexpr std::size_t kFewestValues = 128;
constexpr unsigned kRoundsPerCenter = 8;

/// Probabilities are in units of 2^-16.
using ProbabilityVector = std::array<std::uint64_t, kSymbols>;

/// Takes nonzero values through the encoder's steps, up to the point where it would choose a table.
ProbabilityVector probability_vector(ByteSpan values, Workspace& work) {
  const std::span exponents = work.fields().split(values);
  const std::span residuals = work.residuals(exponents.size());
  const std::span symbols = work.symbols(exponents.size());
  to_symbols(predict_exponents(exponents, residuals.data()).predictor, residuals, symbols.data());
  ProbabilityVector vector{};
  std::ranges::transform(count_symbols(symbols, 1), vector.begin(),
                         [&](std::uint64_t count) { return (count << 16U) / symbols.size(); });
  return vector;
}

std::vector<ProbabilityVector> probability_vectors(std::span<const TensorView> tensors) {
  Workspace work;
  std::vector<ProbabilityVector> vectors;
  for (const TensorView& tensor : tensors) {
    const std::size_t width = element_size(tensor.dtype);
    work.fields().start_chunk(tensor.dtype);
    ByteSpan rest = work.zeros().remove(tensor.data, width);
    while (rest.size() >= kFewestValues * width) {
      const ByteSpan piece = rest.first(std::min(rest.size(), kPieceValues * width));
      vectors.push_back(probability_vector(piece, work));
      rest = rest.subspan(piece.size());
    }
  }
  return vectors;
}

/// Every symbol gets a code, even if its probability is zero.
CodeLengths huffman_code(ProbabilityVector weights) {
  for (std::uint64_t& weight : weights) ++weight;
  const entropy::Values lengths = entropy::code_lengths(weights);
  CodeLengths code{};
  for (std::size_t s = 0; s < kSymbols; ++s) code[s] = static_cast<std::uint8_t>(lengths[s]);
  return code;
}

std::uint64_t distance(const ProbabilityVector& vector, const CodeLengths& center) {
  return std::inner_product(vector.begin(), vector.end(), center.begin(), std::uint64_t{0});
}

std::size_t nearest(const ProbabilityVector& vector, std::span<const CodeLengths> centers) {
  const auto to = [&](const CodeLengths& center) { return distance(vector, center); };
  return std::ranges::min_element(centers, {}, to) - centers.begin();
}

/// Returns the code of the vector that loses the most bits by having no code of its own.
CodeLengths new_center(std::span<const ProbabilityVector> vectors,
                       std::span<const CodeLengths> centers) {
  const auto loss = [&](const ProbabilityVector& vector) {
    return static_cast<std::int64_t>(distance(vector, centers[nearest(vector, centers)]) -
                                     distance(vector, huffman_code(vector)));
  };
  return huffman_code(*std::ranges::max_element(vectors, {}, loss));
}

/// Makes both moves once. A cluster's sum has the same Huffman code as its mean.
void move_centers(std::span<const ProbabilityVector> vectors, std::span<CodeLengths> centers) {
  std::vector<ProbabilityVector> sums(centers.size());
  for (const ProbabilityVector& vector : vectors) {
    ProbabilityVector& sum = sums[nearest(vector, centers)];
    std::ranges::transform(sum, vector, sum.begin(), std::plus<>());
  }
  std::ranges::transform(sums, centers.begin(), huffman_code);
}

}  // namespace

std::vector<CodeLengths> train_tables(std::span<const TensorView> tensors) {
  const std::vector<ProbabilityVector> vectors = probability_vectors(tensors);
  if (vectors.empty()) return {};
  std::vector<CodeLengths> centers(1);
  move_centers(vectors, centers);
  while (centers.size() < kFixedTables) {
    centers.push_back(new_center(vectors, centers));
    for (unsigned round = 0; round < kRoundsPerCenter; ++round) move_centers(vectors, centers);
  }
  return centers;
}

}  // namespace gradwire::lossless::hybrid_huffman
