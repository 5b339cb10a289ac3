#include "stages/delta/runs.h"

#include <bit>

#include "base/simd/simd.h"
#include "base/simd/unroll.h"
#include "stages/delta/codes.h"

namespace gradwire::delta {
namespace {

constexpr unsigned kOnes = 32;  ///< that are looked at together

/// Calls told(distance) for each flag of the rare value, and then rest(flags behind the last).
template <typename Told, typename Rest>
void walk(std::span<const std::uint16_t> set, std::uint32_t flags, bool rare, Told&& told,
          Rest&& rest) noexcept {
  std::uint32_t at = 0;
  if (rare) {
    for (const std::uint16_t place : set) {
      told(place - at);
      at = place + 1;
    }
    return rest(flags - at);
  }
  std::uint32_t distance = 0;  // set flags since the last one that is not
  for (const std::uint16_t place : set) {
    for (; at < place; ++at) {
      told(distance);
      distance = 0;
    }
    ++at;
    ++distance;
  }
  for (; at < flags; ++at) {
    told(distance);
    distance = 0;
  }
  rest(distance);
}

/// Ones that say that nothing rare follows in `left` flags.
std::uint32_t closing_ones(std::uint32_t left, unsigned low_bits) noexcept {
  return static_cast<std::uint32_t>((std::uint64_t{left} + (std::uint64_t{1} << low_bits) - 1) >>
                                    low_bits);
}

/// The distance to the next rare flag, `left` if there is none; more than that for no code. Bits
/// beyond the end are zeros, so that an overrun is soon over, and the caller sees it.
std::uint64_t read_distance(BitReader& in, std::uint32_t left, unsigned low_bits) noexcept {
  std::uint64_t distance = 0;
  while (distance < left) {
    const auto ones = static_cast<unsigned>(std::countr_one(in.peek(kOnes)));
    const std::uint64_t wanted =
        closing_ones(left - static_cast<std::uint32_t>(distance), low_bits);
    if (ones >= wanted) {
      in.skip(static_cast<unsigned>(wanted));
      return left;
    }
    distance += std::uint64_t{ones} << low_bits;
    if (ones < kOnes) {
      in.skip(ones + 1);
      const std::uint64_t found = distance + in.get(low_bits);
      return found < left ? found : UINT64_MAX;
    }
    in.skip(kOnes);
  }
  return left;
}

/// Takes told places, in ascending order, for those of set flags, or for those of all others.
template <bool kRare>
class Places {
 public:
  explicit Places(std::uint16_t* set) noexcept : start_(set), to_(set) {}
  void tell(std::uint32_t place) noexcept {
    if constexpr (kRare) {
      *to_++ = static_cast<std::uint16_t>(place);
    } else {
      fill_until(place);
      next_ = place + 1;
    }
  }
  std::uint32_t finish(std::uint32_t flags) noexcept {
    if (!kRare && next_ < flags) fill_until(flags);
    return static_cast<std::uint32_t>(to_ - start_);
  }

 private:
  void fill_until(std::uint32_t last) noexcept {
    using Some [[gnu::vector_size(kRunSlack * sizeof(std::uint16_t))]] = std::uint16_t;
    Some places = Some{0, 1, 2, 3, 4, 5, 6, 7} + static_cast<std::uint16_t>(next_);
    std::uint16_t* to = to_;
    to_ += last - next_;
    do {
      std::memcpy(to, &places, sizeof places);
      places += static_cast<std::uint16_t>(kRunSlack);
      to += kRunSlack;
    } while (to < to_);
  }

  std::uint16_t* start_;
  std::uint16_t* to_;
  std::uint32_t next_ = 0;
};

/// Reads distances in groups while all are of flags. Returns the flag behind the last one that was
/// told.
template <bool kRare>
std::uint32_t read_groups(BitReader& from, std::uint32_t at, std::uint32_t flags, unsigned low_bits,
                          Places<kRare>& to) noexcept {
  BitReader in = from;
  Places<kRare> places = to;
  while (in.has_window()) {
    const CodeGroup group = peek_codes(in, low_bits);
    std::uint64_t next = at + kCodeGroup;
    GRADWIRE_UNROLL
    for (const std::uint64_t distance : group.numbers) next += distance;
    if (group.bits > kWindowBits || next > flags) break;
    GRADWIRE_UNROLL
    for (const std::uint64_t distance : group.numbers) {
      at += static_cast<std::uint32_t>(distance);
      places.tell(at++);
    }
    in.skip(group.bits);
  }
  from = in;
  to = places;
  return at;
}

template <bool kRare>
std::optional<std::uint32_t> read(BitReader& in, std::uint32_t flags, unsigned low_bits,
                                  std::uint16_t* set) noexcept {
  Places<kRare> places(set);
  for (std::uint32_t at = 0; at < flags;) {
    if (low_bits <= kGroupedLowBits) at = read_groups(in, at, flags, low_bits, places);
    if (at == flags) break;
    const std::uint64_t distance = read_distance(in, flags - at, low_bits);
    if (distance > flags - at) return std::nullopt;
    at += static_cast<std::uint32_t>(distance);
    if (at < flags) places.tell(at);
    ++at;
  }
  if (in.overrun()) return std::nullopt;
  return places.finish(flags);
}

std::optional<std::uint32_t> read_any(BitReader& in, std::uint32_t flags, RunCode code,
                                      std::uint16_t* set) noexcept {
  return code.rare ? read<true>(in, flags, code.low_bits, set)
                   : read<false>(in, flags, code.low_bits, set);
}

void write(std::span<const std::uint16_t> set, std::uint32_t flags, const RunCode& code,
           BitWriter& to) noexcept {
  BitWriter out = to;
  const std::uint32_t low_mask = (std::uint32_t{1} << code.low_bits) - 1;
  walk(
      set, flags, code.rare,
      [&](std::uint32_t distance) {
        if (is_short(distance, code.low_bits)) return put_code(out, distance, code.low_bits);
        put_ones(out, distance >> code.low_bits, true);
        out.put(distance & low_mask, code.low_bits);
      },
      [&](std::uint32_t left) { put_ones(out, closing_ones(left, code.low_bits), false); });
  to = out;
}

}  // namespace

void write_runs(std::span<const std::uint16_t> set, std::uint32_t flags, const RunCode& code,
                BitWriter& out) noexcept {
  simd::dispatch([&] { write(set, flags, code, out); });
}

std::optional<std::uint32_t> read_runs(BitReader& in, std::uint32_t flags, const RunCode& code,
                                       std::uint16_t* set) noexcept {
  return simd::dispatch([&] { return read_any(in, flags, code, set); });
}

}  // namespace gradwire::delta
