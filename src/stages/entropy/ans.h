// rANS with 32 interleaved lanes and 12-bit probabilities (docs/spec/format.md 4.3).
// In: frequencies that sum to 4096.
// Out: one stream: the lanes' states, then 16-bit words.
// Assumes: the frequencies were checked; of coded bytes, nothing but the slack of sequence.h. The
// surprises: the encoder works backwards, from the last symbol to the first, so that the decoder
// can go forwards; the states it ends with are what the stream begins with; and all lanes take
// their words from one queue, so neither side can start in the middle.
// Source: Duda 2013; interleaving as in Giesen 2014, arXiv:1402.3392.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>
#include <vector>

#include "stages/entropy/ans_lanes.h"
#include "stages/entropy/sequence.h"

namespace gradwire::entropy {

/// Whether slots are contiguous, for pairs and alphabets of over 16 symbols, or alias slots. The
/// alphabet counts, not the symbols used.
bool has_contiguous_slots(const Table& table) noexcept;

/// Slots in a row that a unit owns, with offsets in a row.
struct SlotRun {
  std::uint32_t unit, slot, offset, count;
};

/// All slots, in ascending order.
std::vector<SlotRun> slot_runs(const Table& table);

/// For each unit in turn, the slots it owns in the order of their offsets: slots[B(s) + offset]. So
/// slots[i] = i if they are contiguous.
using SlotOrder = SlotNumbers;
SlotOrder slot_order(const Table& table);

class AnsEncoder final : public SequenceEncoder {
 public:
  explicit AnsEncoder(const Table& table);
  std::size_t encode(const std::uint8_t* symbols, std::size_t n, unsigned streams_log2,
                     std::uint8_t* dst, std::uint16_t* sizes) const override;

 private:
  template <bool kContiguous>
  void push(unsigned unit, std::size_t lane, AnsWriter& writer) const;
  void encode_units(const std::uint8_t* symbols, std::size_t n, std::size_t first,
                    AnsWriter& shared) const;

  bool pairs_;
  std::array<UnitEntry, kMaxSymbols> entries_;
  std::unique_ptr<const SlotOrder> slots_;  ///< null if contiguous
};

class AnsDecoder final : public SequenceDecoder {
 public:
  explicit AnsDecoder(const Table& table);
  bool decode(const std::uint8_t* src, std::span<const std::uint16_t> sizes, std::size_t n,
              unsigned streams_log2, std::uint8_t* symbols,
              const MemoryAhead& ahead) const override;

 private:
  bool pairs_;
  alignas(64) SlotNumbers table_;  ///< slot_entry of each slot
};

}  // namespace gradwire::entropy
