#include "lossless/repeats/probe.h"

#include <algorithm>
#include <array>
#include <cmath>

#include "lossless/repeats/sampling.h"
#include "stages/split/words.h"

namespace gradwire::lossless {
namespace {

constexpr std::size_t kMinProbedBytes = 1024;

/// Zeros are no evidence of a copy, since they are common and the codec handles them anyway.
bool is_copy(ByteSpan data, std::size_t first, std::size_t second, DType dtype,
             bool skips_negative_zeros) {
  // Other dtypes get a trial anyway, which finds short copies. They often have few bits per byte.
  const std::size_t min_length = is_float(dtype) ? 16 : 64;
  const unsigned nonzero_bits = skips_negative_zeros ? 0x7F : 0xFF;
  constexpr std::size_t kMinNonzeroBytes = 10;
  constexpr std::size_t kMaxLength = 512;
  // A short copy may have begun before the sampled position.
  for (int i = 0; i < 8 && std::min(first, second) > 0 && data[first - 1] == data[second - 1];
       ++i) {
    --first;
    --second;
  }
  const std::size_t limit = std::min(data.size() - std::max(first, second), kMaxLength);
  std::size_t nonzero = 0;
  for (std::size_t i = 0; i < limit && data[first + i] == data[second + i]; ++i) {
    nonzero += (data[first + i] & nonzero_bits) != 0 ? 1 : 0;
    if (i + 1 >= min_length && nonzero >= kMinNonzeroBytes) return true;
  }
  return false;
}

/// Hashes a few windows of m positions, and then looks up every m-th position. One lookup falls
/// into each copy of a window, whatever its distance, so the work grows as the root of the size.
bool has_copies(ByteSpan data, DType dtype, bool skips_negative_zeros) {
  const std::size_t width = element_size(dtype);
  const std::size_t n = (data.size() - OffsetTable::kReadBytes) / width;
  const std::size_t windows = std::clamp<std::size_t>(n / 8192, 4, 8);
  const std::size_t part = n / windows;
  const std::size_t m = static_cast<std::size_t>(std::sqrt(static_cast<double>(part))) | 1U;
  OffsetTable table(data, windows * m, !is_float(dtype));
  for (std::size_t w = 0; w < windows; ++w) {
    const std::size_t start = window_start(w, windows, n - m) * width;
    for (std::size_t at = start; at < start + m * width; at += width) table.insert(at);
  }
  for (std::size_t at = 0; at < n * width; at += m * width) {
    const std::size_t other = table.find(at);
    if (other < data.size() && other != at && is_copy(data, other, at, dtype, skips_negative_zeros))
      return true;
  }
  return false;
}

/// Fills `out` with the first floats that are not zero, and returns their number.
template <typename Word>
std::size_t gather_nonzero(ByteSpan data, std::span<Word> out, bool skips_negative_zeros) {
  const unsigned sign_bits = skips_negative_zeros ? 1 : 0;
  std::size_t count = 0;
  for (std::size_t at = 0; at < data.size() && count < out.size(); at += sizeof(Word)) {
    const auto value = load<Word>(&data[at]);
    out[count] = value;
    count += static_cast<Word>(value << sign_bits) != 0 ? 1 : 0;
  }
  return count;
}

/// Returns whether nonzero floats recur more often than chance explains.
template <typename Word>
bool has_few_values(ByteSpan data, DType dtype, bool skips_negative_zeros) {
  constexpr std::size_t kLength = 64;
  // In a window of normal values, about 1 in 40 recurs as bf16, and 1 in 300 as f16.
  const std::size_t one_in = dtype == DType::f16 ? 22 : 5;
  // A value that uses these bits is unlikely to recur by chance even in another window.
  constexpr Word kFineBits = sizeof(Word) >= 4 ? 0xFF : 0;
  const std::size_t n = data.size() / sizeof(Word);
  const std::size_t windows = std::clamp<std::size_t>(n / 512, 2, 8);
  // A window passes over zeros, but ends before the next one. Together they read at most 1/16.
  const std::size_t reach = std::clamp(n / 128, kLength, 8 * kLength);
  const auto start_of = [&](std::size_t w) {
    return w * kLength + window_start(w, windows, n - windows * kLength);
  };
  std::array<Word, kLength> window{};
  std::array<Word, 1024> values{};
  std::array<std::uint8_t, 1024> seen_in{};
  unsigned evidence = 0;
  for (std::size_t w = 0; w < windows && evidence < 2; ++w) {
    const std::size_t start = start_of(w);
    const std::size_t end = std::min({start + reach, start_of(w + 1), n});
    const std::size_t nonzero =
        gather_nonzero<Word>(data.subspan(start * sizeof(Word), (end - start) * sizeof(Word)),
                             window, skips_negative_zeros);
    std::size_t near = 0;
    std::size_t fine = 0;
    for (const Word value : std::span(window).first(nonzero)) {
      const std::size_t slot = value * kHashMultiplier >> 54U;
      const auto recurs = static_cast<std::size_t>(values[slot] == value);
      near += recurs & static_cast<std::size_t>(seen_in[slot] == w);
      fine += recurs & static_cast<std::size_t>((value & kFineBits) != 0);
      values[slot] = value;
      seen_in[slot] = static_cast<std::uint8_t>(w);
    }
    if (fine < 3 && (near < 3 || near * one_in < nonzero)) continue;
    // Smooth convolution kernels often pass that test in a single window, but only narrowly.
    evidence += fine >= 3 || 5 * near >= 2 * nonzero ? 2 : 1;
  }
  return evidence >= 2;
}

}  // namespace

RepeatHint probe_repeats(ByteSpan chunk, DType dtype, bool skips_negative_zeros) {
  if (chunk.size() < kMinProbedBytes) return RepeatHint::none;
  if (has_copies(chunk, dtype, skips_negative_zeros)) return RepeatHint::copies;
  if (!is_float(dtype)) return RepeatHint::values;
  const bool is_hinted = split::with_word(dtype, [&]<typename Word>(Word) {
    return has_few_values<Word>(chunk, dtype, skips_negative_zeros);
  });
  return is_hinted ? RepeatHint::values : RepeatHint::none;
}

}  // namespace gradwire::lossless
