// What all ranks have sent of one tensor, decoded and added in the order of ranks.
// In: bodies, lossy or exact.
// Out: the mean, which has the same bits on all ranks.
// Assumes: 16 bytes behind a body can be read; nothing else of it.
#pragma once

#include <algorithm>
#include <optional>
#include <span>
#include <vector>

#include "lossy/coder/coder.h"

namespace gradwire::exchange {

/// How much the ranks' selections overlap.
struct SumCounts {
  std::uint64_t values = 0;    ///< of all ranks
  std::uint64_t elements = 0;  ///< that received a value

  SumCounts& operator+=(const SumCounts& other) noexcept {
    values += other.values;
    elements += other.elements;
    return *this;
  }
};

inline SumCounts total_of(std::span<const SumCounts> counts) noexcept {
  SumCounts total;
  for (const SumCounts& one : counts) total += one;
  return total;
}

/// Bodies are dequantised, added and scaled block by block in the L1 cache. Partial sums go to
/// memory only if there are more ranks than CoderMemory::terms, which bounds the scratch.
class LossySum {
 public:
  /// `majority`: the sum counts signs, and the mean of magnitudes gives the size.
  LossySum(bool majority, lossy::CoderMemory& memory) : majority_(majority), memory_(memory) {}

  /// `is_exact`: the tensor goes exactly on all ranks in this step. `rotation`: of what lossy
  /// bodies hold.
  void begin(DType dtype, std::span<const std::uint64_t> shape, std::size_t n, bool is_exact,
             std::optional<lossy::Rotation> rotation = {});
  /// Adds the next body of what a rank has sent. Throws corrupt where it is not of this dtype and
  /// shape. Its bytes must stay valid until the mean is taken.
  void add_next(ByteReader& in);
  /// Decodes such a body without adding it. Valid until the next call.
  const lossy::Selected& decode_next(ByteReader& in);
  /// The mean of what was added. Valid until the next begin.
  std::span<float> mean();
  /// In place of `mean`: writes it to the tensor, rounded to its dtype.
  void write_mean(std::span<std::uint8_t> elements);
  /// Valid once the mean has been taken. Zeros in sparse bodies do not count.
  SumCounts counts() const noexcept {
    return {.values = counts_.values, .elements = std::min<std::uint64_t>(counts_.elements, n_)};
  }

 private:
  /// Returns whether the body is lossy.
  bool read_next(ByteReader& in, lossy::SumTerm& term, bool decodes);
  void read_lossy(ByteSpan bytes, std::size_t origin, lossy::SumTerm& term, bool decodes);
  void read_exact(ByteSpan bytes, std::size_t origin, lossy::SumTerm& term);
  void check(const frame::TensorHeader& header, std::span<const std::uint64_t> shape,
             std::size_t origin) const;
  void turn_back(std::size_t origin, lossy::Selected& decoded);
  /// Calls `use(first, sum, magnitudes)` for each block of the sum of all bodies so far.
  template <typename Use>
  void for_each_block(const Use& use);
  template <typename Use>
  SumCounts for_blocks(std::size_t begin, std::size_t end, const Use& use) const;
  void store_partial_sums();
  void write_as(DType dtype, std::span<std::uint8_t> elements);

  bool majority_;
  lossy::CoderMemory& memory_;
  DType dtype_ = DType::f32;
  std::span<const std::uint64_t> shape_;
  std::optional<lossy::Rotation> rotation_;
  std::size_t n_ = 0, ranks_ = 0;
  std::size_t terms_ = 0;  ///< bodies that are not in the partial sums
  bool counts_votes_ = false;
  SumCounts counts_;
};

}  // namespace gradwire::exchange
