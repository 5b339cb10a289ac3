// Flags as Golomb-Rice codes of the distances between the rarer ones
// (docs/spec/format.md 12.4). In: places of set flags, ascending; or bits. Out: bits; or those
// places. Assumes: both sides know how many flags there are, at most 2^16. Source: Golomb 1966,
// Rice 1979.
#pragma once

#include <cstdint>
#include <optional>
#include <span>

#include "base/bits.h"
#include "stages/delta/law.h"

namespace gradwire::delta {

/// Entries behind the set that read_runs may write to.
inline constexpr std::size_t kRunSlack = 8;

void write_runs(std::span<const std::uint16_t> set, std::uint32_t flags, const RunCode& code,
                BitWriter& out) noexcept;
/// Writes places of set flags, at most `flags`, and says how many there are. Nothing for bits that
/// no writer makes, or when they end before the flags do.
std::optional<std::uint32_t> read_runs(BitReader& in, std::uint32_t flags, const RunCode& code,
                                       std::uint16_t* set) noexcept;

}  // namespace gradwire::delta
