#include "lossless/repeats/probe.h"

#include <algorithm>
#include <array>
#include <bit>
#include <cmath>
#include <optional>

#include "base/bytes.h"

namespace gradwire::lossless {
namespace {

constexpr std::size_t kSegmentBytes = std::size_t{4} << 20U;
constexpr std::size_t kMaxSegments = 32;
constexpr std::uint64_t kHashMultiplier = 0x9E3779B97F4A7C15;

/// Returns a start below `end` in the w-th of equal parts. It varies, so as not to follow the rows.
std::size_t window_start(std::size_t w, std::size_t windows, std::size_t end) {
  const std::uint64_t jitter = (w + 1) * kHashMultiplier >> 48U;
  return (((w << 16U) + jitter) * end >> 16U) / windows;
}

/// Zeros are no evidence of a copy, since they are common and the codec has handled them already.
bool is_copy(ByteSpan data, std::size_t first, std::size_t second, std::size_t min_length) {
  constexpr std::size_t kMinNonzeroBytes = 10;
  // A short copy may have begun before the sampled position.
  for (int i = 0; i < 8 && std::min(first, second) > 0 && data[first - 1] == data[second - 1];
       ++i) {
    --first;
    --second;
  }
  const std::size_t limit = std::min(data.size() - std::max(first, second), 4 * min_length);
  std::size_t nonzero = 0;
  for (std::size_t i = 0; i < limit && data[first + i] == data[second + i]; ++i) {
    nonzero += data[first + i] != 0 ? 1 : 0;
    if (i + 1 >= min_length && nonzero >= kMinNonzeroBytes) return true;
  }
  return false;
}

/// Hashes a few windows of m positions, and then looks up every m-th position. One lookup falls
/// into each copy of a window, whatever its distance, so the work grows as the root of the size.
std::optional<std::size_t> probe_copies(ByteSpan data, std::size_t width, std::size_t min_length) {
  constexpr std::size_t kKeyBytes = 16;
  constexpr std::uint32_t kOffsetMask = kSegmentBytes - 1;
  const std::size_t n = (data.size() - kKeyBytes) / width;
  const std::size_t windows = std::clamp<std::size_t>(n / 8192, 4, 16);
  const std::size_t part = n / windows;
  const std::size_t m = static_cast<std::size_t>(std::sqrt(static_cast<double>(part))) | 1U;
  // A slot has an offset, and above it further bits of the hash.
  std::vector<std::uint32_t> slots(std::bit_ceil(2 * windows * m));
  const auto shift = static_cast<unsigned>(64 - std::countr_zero(slots.size()));
  // Half a key identifies dense data, and fits into shorter copies.
  const std::uint64_t high_mask = min_length > kKeyBytes ? UINT64_MAX : 0;
  const auto hash_at = [&](std::size_t at) {
    const std::uint64_t low = load<std::uint64_t>(&data[at]) * kHashMultiplier;
    return (std::rotl(low, 32) + (load<std::uint64_t>(&data[at + 8]) & high_mask)) *
           kHashMultiplier;
  };
  const auto tag = [](std::uint64_t hash) {
    return static_cast<std::uint32_t>(hash >> 16U) & ~kOffsetMask;
  };
  for (std::size_t w = 0; w < windows; ++w) {
    const std::size_t start = window_start(w, windows, n - m) * width;
    for (std::size_t at = start; at < start + m * width; at += width) {
      const std::uint64_t hash = hash_at(at);
      slots[hash >> shift] = tag(hash) | static_cast<std::uint32_t>(at);
    }
  }
  for (std::size_t at = 0; at < n * width; at += m * width) {
    const std::uint64_t hash = hash_at(at);
    const std::size_t other = slots[hash >> shift] ^ tag(hash);
    if (hash != 0 && other < data.size() && other != at && is_copy(data, other, at, min_length))
      return (other + at) / 2;
  }
  return std::nullopt;
}

/// Returns the window in which most nonzero values recur, if that is more than chance explains.
template <typename Word>
std::optional<std::size_t> probe_values(ByteSpan data, DType dtype) {
  constexpr std::size_t kLength = 64;
  // In a window of normal values, about 1 in 40 recurs as bf16, and 1 in 300 as f16.
  const std::size_t one_in = dtype == DType::f16 ? 22 : 5;
  // A value that uses these bits is unlikely to recur by chance even in another window.
  constexpr Word kFineBits = sizeof(Word) >= 4 ? 0xFF : 0;
  const std::size_t n = data.size() / sizeof(Word);
  const std::size_t windows = std::clamp<std::size_t>(n / 512, 2, is_float(dtype) ? 8 : 32);
  std::array<Word, 1024> values{};
  std::array<std::uint8_t, 1024> seen_in{};
  std::size_t best = data.size() / 2;
  std::size_t most = 0;
  unsigned evidence = 0;
  for (std::size_t w = 0; w < windows; ++w) {
    const std::size_t start = w * kLength + window_start(w, windows, n - windows * kLength);
    std::size_t nonzero = 0;
    std::size_t near = 0;
    std::size_t fine = 0;
    for (std::size_t i = start; i < start + kLength; ++i) {
      const auto value = load<Word>(&data[i * sizeof(Word)]);
      const std::size_t slot = value * kHashMultiplier >> 54U;
      const auto counts = static_cast<std::size_t>(value != 0);
      const auto recurs = counts & static_cast<std::size_t>(values[slot] == value);
      nonzero += counts;
      near += recurs & static_cast<std::size_t>(seen_in[slot] == w);
      fine += recurs & static_cast<std::size_t>((value & kFineBits) != 0);
      values[slot] = value;
      seen_in[slot] = static_cast<std::uint8_t>(w);
    }
    if (fine < 3 && (near < 3 || near * one_in < nonzero)) continue;
    // Smooth convolution kernels often pass that test in a single window, but only narrowly.
    evidence += fine >= 3 || 5 * near >= 2 * nonzero ? 2 : 1;
    if (near + fine > most) best = start * sizeof(Word);
    most = std::max(most, near + fine);
  }
  // For other dtypes there is no such model of chance, so zstd always gets a sample.
  return evidence >= 2 || !is_float(dtype) ? std::optional(best) : std::nullopt;
}

std::optional<std::size_t> probe_values(ByteSpan data, DType dtype) {
  switch (element_size(dtype)) {
    case 1:
      return probe_values<std::uint8_t>(data, dtype);
    case 2:
      return probe_values<std::uint16_t>(data, dtype);
    case 4:
      return probe_values<std::uint32_t>(data, dtype);
    default:
      return probe_values<std::uint64_t>(data, dtype);
  }
}

}  // namespace

RepeatHints probe_repeats(const TensorView& tensor, std::size_t coded_bytes) {
  const std::size_t size = tensor.data.size();
  const std::size_t width = element_size(tensor.dtype);
  // A sequence that takes 10 bytes after entropy coding does not recur by chance.
  const std::size_t min_length = std::clamp<std::size_t>(10 * size / coded_bytes, 16, 512);
  const std::size_t segments = std::min((size + kSegmentBytes - 1) / kSegmentBytes, kMaxSegments);
  const std::size_t stride = size / width / segments * width;
  RepeatHints hints;
  for (std::size_t start = 0; start < segments * stride; start += stride) {
    const ByteSpan segment = tensor.data.subspan(start, std::min(stride, kSegmentBytes));
    if (const auto copy = probe_copies(segment, width, min_length)) {
      hints.copies.push_back(start + *copy);
    } else if (const auto window = probe_values(segment, tensor.dtype)) {
      hints.few_values.push_back(start + *window);
    }
  }
  return hints;
}

}  // namespace gradwire::lossless
