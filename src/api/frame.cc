// The calls of gradwire/frame.h about single frames, and bounds.

#include "gradwire/frame.h"

#include <array>
#include <cmath>
#include <cstring>
#include <utility>

#include "api/frame_access.h"
#include "base/numeric/float_format.h"
#include "base/simd/count_in_turn.h"

namespace gradwire {
namespace {

template <typename Word>
Word element_bits(const std::uint8_t* elements, std::size_t index) noexcept {
  Word bits = 0;
  std::memcpy(&bits, elements + index * sizeof bits, sizeof bits);
  return bits;
}

template <typename Word>
std::size_t zero_words(std::span<const std::uint8_t> data) noexcept {
  constexpr std::size_t kBlock = 128;  // A fixed length and a narrow sum let the loop vectorize.
  const std::size_t n = data.size() / sizeof(Word);
  std::size_t zeros = 0;
  std::size_t at = 0;
  for (; at + kBlock <= n; at += kBlock) {
    const std::uint8_t* const block = data.data() + at * sizeof(Word);
    Word sum = 0;
    for (std::size_t i = 0; i < kBlock; ++i) sum += Word{element_bits<Word>(block, i) == 0};
    zeros += sum;
  }
  for (; at < n; ++at) zeros += element_bits<Word>(data.data(), at) == 0;
  return zeros;
}

std::size_t zero_elements(const TensorView& tensor) noexcept {
  const std::size_t width = element_size(tensor.dtype);
  if (width == 1) return zero_words<std::uint8_t>(tensor.data);
  if (width == 2) return zero_words<std::uint16_t>(tensor.data);
  return width == 4 ? zero_words<std::uint32_t>(tensor.data)
                    : zero_words<std::uint64_t>(tensor.data);
}

/// Counts the symbols that `symbol_of` reads at the address of each element.
template <std::size_t kSymbols, typename SymbolOf>
std::vector<std::uint64_t> symbol_counts(const TensorView& tensor, SymbolOf symbol_of) {
  const std::size_t width = element_size(tensor.dtype);
  const std::uint8_t* const data = tensor.data.data();
  // The padding keeps a symbol's counters from lying a whole page apart, which would stall loads.
  std::array<std::array<std::uint64_t, kSymbols + 8>, 4> tables{};
  count_in_turn(
      tensor.data.size() / width, [=](std::size_t i) { return symbol_of(data + i * width); },
      tables);
  std::vector<std::uint64_t> counts(kSymbols);
  for (const auto& table : tables) {
    for (std::size_t i = 0; i < kSymbols; ++i) counts[i] += table[i];
  }
  return counts;
}

/// Order-0 entropy in bits of all counted symbols.
template <typename Counts>
double entropy_bits(const Counts& counts) {
  double total = 0;
  double sum = 0;
  for (const auto count : counts) {
    if (count == 0) continue;
    total += static_cast<double>(count);
    sum += static_cast<double>(count) * std::log2(static_cast<double>(count));
  }
  return total == 0 ? 0 : total * std::log2(total) - sum;
}

double plane_bits(const TensorView& tensor, std::size_t plane) {
  return entropy_bits(
      symbol_counts<256>(tensor, [plane](const std::uint8_t* at) { return at[plane]; }));
}

template <DType kType, typename Word>
double float_bits(const TensorView& tensor) {
  static constexpr FloatFormat kFormat = float_format(kType);
  static constexpr std::size_t kExponents = std::size_t{1} << kFormat.exponent_bits;
  auto exponents = symbol_counts<kExponents>(tensor, [](const std::uint8_t* at) {
    return std::uint64_t{element_bits<Word>(at, 0)} >> kFormat.fraction_bits & (kExponents - 1);
  });
  // Zeros have a symbol of their own.
  const std::size_t zeros = exponents[0] == 0 ? 0 : zero_elements(tensor);
  exponents[0] -= zeros;
  exponents.push_back(zeros);
  const std::size_t raw =
      (tensor.data.size() / sizeof(Word) - zeros) * (1 + kFormat.fraction_bits % 8);
  double total = static_cast<double>(raw) + entropy_bits(exponents);
  for (unsigned b = 0; b < kFormat.fraction_bits / 8; ++b) total += plane_bits(tensor, b);
  return total;
}

double order0_bits(const TensorView& tensor) {
  if (tensor.dtype == DType::bf16) return float_bits<DType::bf16, std::uint16_t>(tensor);
  if (tensor.dtype == DType::f16) return float_bits<DType::f16, std::uint16_t>(tensor);
  if (tensor.dtype == DType::f32) return float_bits<DType::f32, std::uint32_t>(tensor);
  if (tensor.dtype == DType::f64) return float_bits<DType::f64, std::uint64_t>(tensor);
  double total = 0;
  for (std::size_t b = 0; b < element_size(tensor.dtype); ++b) total += plane_bits(tensor, b);
  return total;
}

}  // namespace

TensorInfo tensor_info(std::span<const std::uint8_t> frame) {
  return api::open_frame(frame, UINT64_MAX, false)
      .describe(frame.size(), api::output_budget({}, frame.size()));
}

Tensor tensor_header(std::span<const std::uint8_t> frame) {
  const frame::Prelude prelude = frame::read_prelude(frame);
  api::refuse_archive(prelude);
  frame::TensorHeader header =
      frame::peek_tensor_header(frame.subspan(prelude.header_bytes), prelude.header_bytes);
  const bool is_allowed =
      header.pipeline == frame::Pipeline::lossy ? prelude.lossy() : prelude.delta();
  if (!is_allowed) frame::refuse_own_body(header.pipeline);
  return {header.dtype, std::move(header.dims), {}};
}

std::optional<std::uint64_t> frame_size(std::span<const std::uint8_t> start) {
  const auto prelude = frame::peek_prelude(start);
  if (!prelude) return std::nullopt;
  return prelude->header_bytes + prelude->body_bytes;
}

bool is_archive(std::span<const std::uint8_t> frame) {
  return frame::read_prelude(frame).archive();
}

std::vector<std::uint8_t> decompress_range(std::span<const std::uint8_t> frame, std::uint64_t first,
                                           std::uint64_t last, const DecompressOptions& options) {
  api::check_options(options);
  return api::open_frame(frame, UINT64_MAX, options.verify)
      .range(first, last, api::output_budget(options, frame.size()));
}

double order0_bound(const TensorView& tensor) {
  api::check_tensor(tensor);
  if (tensor.data.empty()) return 0;
  return order0_bits(tensor) / (8.0 * static_cast<double>(tensor.data.size()));
}

double zero_share(const TensorView& tensor) {
  api::check_tensor(tensor);
  const std::size_t width = element_size(tensor.dtype);
  const std::size_t n = tensor.data.size() / width;
  const std::size_t zeros = zero_elements(tensor);
  return n == 0 ? 0 : static_cast<double>(zeros) / static_cast<double>(n);
}

}  // namespace gradwire
