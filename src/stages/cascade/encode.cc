#include <algorithm>
#include <bit>

#include "stages/cascade/cascade.h"

namespace gradwire::cascade {
namespace {

constexpr std::size_t kTierHeader = 6;  ///< mode, values and a typical count
constexpr std::size_t kMinCoded = 24;   ///< fewer symbols do not repay a header
constexpr unsigned kCodeUses = 32;
constexpr std::size_t kRanked = std::tuple_size_v<decltype(Code::values)>;

struct Sample {
  std::array<std::uint32_t, kRanked + 1>
      keys{};  ///< count << 8 | value, descending; the last is a spare
  std::size_t size = 0;
  unsigned bits = 0;  ///< set in any value
};

/// Whether a histogram of `size` symbols is too wide and flat for any code. Ranking the values of
/// such noise would double the time of a small f32 tensor, whose two low planes consist of it.
bool is_noise(const std::array<std::uint16_t, 256>& counts, std::size_t size) {
  std::int16_t most = 0;
  std::uint16_t distinct = 0;
  for (const std::uint16_t count : counts) {
    most = std::max(most, static_cast<std::int16_t>(count));
    distinct = static_cast<std::uint16_t>(distinct + (count != 0 ? 1 : 0));
  }
  return distinct > std::min<std::size_t>(size * 3 / 4, 128) &&
         16 * static_cast<std::size_t>(most) <= size;
}

Sample take_sample(ByteSpan symbols) {
  // The strides of a block share no factor with common row lengths or with 3x3 kernels.
  const std::size_t n = symbols.size();
  std::size_t stride = n < 256 ? 1 : 5;
  if (n >= 4096) stride = 17 * (1 + n / 32768 * 2);
  std::array<std::uint16_t, 256> counts{};
  Sample sample;
  for (std::size_t i = 0; i < n; i += stride, ++sample.size) {
    ++counts[symbols[i]];
    sample.bits |= symbols[i];
  }
  if (is_noise(counts, sample.size)) return sample;
  std::array<int, 256 + 8> keys;  // NOLINT(*-member-init): written before it is read
  std::size_t used = 0;
  for (unsigned first = 0; first < 256; first += 4) {
    if (load<std::uint64_t>(bytes_of(counts).data() + 2 * first) == 0) continue;
    for (unsigned value = first; value < first + 4; ++value) {
      keys[used] = static_cast<int>(unsigned{counts[value]} << 8U | value);
      used += counts[value] > sample.size / 1024 ? 1 : 0;
    }
  }
  if (used > 64) {  // mostly noise: only values that stand out can repay a code
    const auto rare = [&](int key) {
      return static_cast<std::size_t>(key) / 256 <= sample.size / 96;
    };
    used = std::remove_if(keys.begin(), keys.begin() + used, rare) - keys.begin();
  }
  // Ranking by counting has no data-dependent branches, which dominate a sort of this size.
  std::fill_n(keys.begin() + used, 8, 0);
  for (std::size_t i = 0; i < used; ++i) {
    unsigned rank = 0;
    for (std::size_t j = 0; j < (used + 7) / 8 * 8; ++j) rank += keys[j] > keys[i] ? 1 : 0;
    sample.keys[std::min<std::size_t>(rank, kRanked)] = keys[i];
  }
  return sample;
}

struct Estimate {
  std::size_t bits, tiers;
};

/// The best number of tiers for the `left` sampled symbols from rank `first` on.
Estimate estimate_tiers(const Sample& sample, std::size_t first, std::size_t left) {
  Estimate best{.bits = 8 * left, .tiers = 0};
  std::size_t spent = 0;
  for (std::size_t tier = 0; tier < kMaxTiers; ++tier) {
    spent += 2 * left;
    for (std::size_t k = 0; k < 3; ++k) left -= sample.keys[first + 3 * tier + k] >> 8U;
    if (spent + 8 * left < best.bits) best = {.bits = spent + 8 * left, .tiers = tier + 1};
  }
  return best;
}

Code choose_code(ByteSpan symbols) {
  const Sample sample = take_sample(symbols);
  const std::size_t others = sample.size - (sample.keys[0] >> 8U);
  const Estimate tiers = estimate_tiers(sample, 0, sample.size);
  Estimate sparse = estimate_tiers(sample, 1, others);
  sparse.bits += sample.size + sample.size / 4;  // the bitmap, and a margin for the extra pass
  const bool is_sparse = sparse.bits < tiers.bits;
  const Estimate& best = is_sparse ? sparse : tiers;
  Code code;
  code.mode = is_sparse ? Mode::sparse : Mode::tier;
  code.tiers = best.tiers;
  const std::size_t width = std::popcount(sample.bits);
  if (width < 7 && width * sample.size < best.bits && 16 * others > sample.size)
    code.mode = Mode::packed;
  const std::size_t first = is_sparse ? 1 : 0;
  for (std::size_t i = 0; i < kRanked; ++i) {
    // A tier that runs out of values repeats its first.
    const std::size_t rank = sample.keys[i] != 0 || i < first ? i : i - (i - first) % 3;
    code.values[i] = static_cast<std::uint8_t>(sample.keys[rank]);
  }
  return code;
}

std::uint8_t* put_mode(Mode mode, std::uint8_t* dst) {
  *dst = static_cast<std::uint8_t>(mode);
  return dst + 1;
}

bool is_constant(ByteSpan src) {
  return src.front() == src.back() && std::memcmp(src.data(), src.data() + 1, src.size() - 1) == 0;
}

/// A constant or stored stream.
std::uint8_t* put_plain(ByteSpan src, std::uint8_t* dst) {
  if (src.empty()) return dst;
  if (is_constant(src)) return std::copy_n(src.data(), 1, put_mode(Mode::constant, dst));
  return std::copy_n(src.data(), src.size(), put_mode(Mode::stored, dst));
}

std::uint8_t* put_tiers(ByteSpan src, const std::uint8_t* values, std::size_t tiers,
                        std::uint8_t* stack, Prefetcher& ahead, std::uint8_t* dst) {
  for (; tiers > 0 && src.size() >= kMinCoded; --tiers, values += 3) {
    std::uint8_t* end = std::copy_n(values, 3, put_mode(Mode::tier, dst));
    const std::size_t m = kernels().encode_tier(src.data(), src.size(), values, end, stack, ahead);
    end += code_bytes(src.size());
    std::size_t count = m;
    for (; count >= 128; count >>= 7U) *end++ = static_cast<std::uint8_t>(count | 128U);
    *end++ = static_cast<std::uint8_t>(count);
    if (end - dst + m >= src.size()) break;
    dst = end;
    src = {stack, m};
    stack += (m + 63) / 64 * 64;
  }
  return put_plain(src, dst);
}

/// The bitmap is itself coded as sparse, up to `nesting` times, while few of its bits are set.
std::uint8_t* put_sparse(ByteSpan src, const Code& code, unsigned nesting, std::uint8_t* stack,
                         Prefetcher& ahead, std::uint8_t* dst) {
  const std::size_t n = src.size();
  const ByteSpan bitmap(stack, bitmap_bytes(n));
  const std::size_t m = kernels().mark(src.data(), n, 255, code.values[0], stack);
  if (3 + bitmap.size() + m >= n) return put_plain(src, dst);
  stack += bitmap.size() + kPadding;
  dst = put_mode(Mode::sparse, dst);
  *dst++ = code.values[0];
  const bool nests = nesting > 0 && 8 * m < n && bitmap.size() >= kMinCoded;
  dst = nests ? put_sparse(bitmap, Code(), nesting - 1, stack, ahead, dst) : put_plain(bitmap, dst);
  kernels().compact(src.data(), n, bitmap.data(), true, stack, ahead);
  return put_tiers({stack, m}, &code.values[1], code.tiers, stack + m, ahead, dst);
}

std::uint8_t* put_packed(ByteSpan src, std::uint8_t* dst) {
  std::uint8_t mask = 0;
  for (const std::uint8_t symbol : src) mask |= symbol;
  const std::size_t bytes = bitmap_bytes(src.size());
  if (std::popcount(mask) * bytes >= src.size()) return put_plain(src, dst);
  dst = put_mode(Mode::packed, dst);
  *dst++ = mask;
  for (unsigned bit = 1; bit < 256; bit <<= 1U) {
    if ((mask & bit) == 0) continue;
    kernels().mark(src.data(), src.size(), static_cast<std::uint8_t>(bit), 0, dst);
    dst += bytes;
  }
  return dst;
}

std::uint8_t* put_coded(ByteSpan src, const Code& code, Workspace& work, std::uint8_t* dst) {
  if (code.mode == Mode::packed) return put_packed(src, dst);
  // A tier that is kept defers under 3/4 of its symbols, so all of them hold under 4 n.
  std::uint8_t* const stack = aligned_room(work.stack, 5 * src.size() + kMaxDepth * kPadding);
  if (code.mode == Mode::sparse) return put_sparse(src, code, 2, stack, work.ahead, dst);
  return put_tiers(src, code.values.data(), code.tiers, stack, work.ahead, dst);
}

}  // namespace

std::uint8_t* encode(ByteSpan symbols, Code& code, Workspace& work, std::uint8_t* dst) {
  const std::size_t n = symbols.size();
  if (n < kMinCoded || is_constant(symbols)) return put_plain(symbols, dst);
  if (code.uses_left > 0 && n <= 4 * code.symbols) {
    --code.uses_left;
    std::uint8_t* const end = put_coded(symbols, code, work, dst);
    const std::size_t bytes = end - dst;
    const std::size_t expected = code.bytes * n / code.symbols + kTierHeader * code.tiers;
    // Half a bit per symbol is worth coding this block again; less, a new code for the next one.
    if (bytes > expected + n / 64 || bytes + n / 16 < expected) code.uses_left = 0;
    if (bytes <= expected + n / 16) return end;
  }
  code = choose_code(symbols);
  std::uint8_t* const end = put_coded(symbols, code, work, dst);
  code.uses_left = kCodeUses;
  code.symbols = n;
  code.bytes = end - dst;
  return end;
}

}  // namespace gradwire::cascade
