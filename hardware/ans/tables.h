// What a host writes to the table ports of the cores, by address, for a table of up to 16 symbols
// without pairs. hardware/README.md lists the fields.
#pragma once

#include <algorithm>
#include <array>
#include <bit>
#include <cstdint>
#include <numeric>
#include <vector>

#include "gradwire/error.h"
#include "stages/entropy/ans.h"

namespace gradwire::hardware {

inline constexpr unsigned kSymbols = 16;
inline constexpr unsigned kRuns = 32;
inline constexpr std::uint64_t kSlotMask = entropy::kAnsSlots - 1;

inline std::vector<entropy::SlotRun> alias_runs(const entropy::Table& table) {
  const auto* const first = table.values.data();
  if (table.coder != entropy::CoderId::ans || table.alphabet == 0 ||
      entropy::has_contiguous_slots(table) ||
      std::accumulate(first, first + kSymbols, 0U) != entropy::kAnsSlots) {
    throw Error(ErrorKind::invalid_argument,
                "the cores take ANS tables of up to 16 symbols, without pairs, that sum to 4096");
  }
  return entropy::slot_runs(table);
}

inline std::vector<std::uint64_t> encoder_table(const entropy::Table& table) {
  std::vector<entropy::SlotRun> runs = alias_runs(table);
  std::vector<std::uint64_t> words(kRuns + kSymbols);
  std::array<std::uint64_t, kSymbols> cumulative{};
  std::uint64_t sum = 0;
  for (unsigned s = 0; s < kSymbols; ++s) {
    const std::uint64_t frequency = table.values[s];
    if (frequency == 0) continue;
    const std::uint64_t width = std::bit_width(frequency - 1);
    const std::uint64_t reciprocal = (std::uint64_t{1} << (width + 20)) / frequency;
    words[kRuns + s] = frequency | sum << 13U | reciprocal << 25U | width << 46U;
    cumulative[s] = sum;
    sum += frequency;
  }
  const auto position = [&](const entropy::SlotRun& run) {
    return cumulative[run.unit] + run.offset;
  };
  std::ranges::sort(runs, {}, position);
  runs.resize(kRuns, runs.back());
  for (unsigned i = 0; i < kRuns; ++i)
    words[i] = position(runs[i]) | ((runs[i].slot - position(runs[i])) & kSlotMask) << 12U;
  return words;
}

inline std::vector<std::uint64_t> decoder_table(const entropy::Table& table) {
  std::vector<std::uint64_t> words(table.values.begin(), table.values.begin() + kSymbols);
  for (const entropy::SlotRun& run : alias_runs(table)) {
    const unsigned bucket = run.slot >> 8U;
    const std::uint64_t offset = (run.offset - (run.slot & 255U)) & kSlotMask;
    words[bucket] |= run.unit == bucket ? std::uint64_t{run.count} << 13U | offset << 26U
                                        : std::uint64_t{run.unit} << 22U | offset << 38U;
  }
  return words;
}

}  // namespace gradwire::hardware
