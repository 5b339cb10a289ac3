// Eight fields of a few bits, one a byte, to as many bits without gaps, and back.
// In: bytes with a field in the low bits and zeros above them; or dense bits.
// Out: the other.
// Assumes: fields of 1 to 7 bits.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>

#include "base/bytes.h"
#include "base/simd/simd.h"
#include "base/simd/unroll.h"

#ifdef GRADWIRE_HAS_AVX2
#include <immintrin.h>
#endif

namespace gradwire::split {

/// Groups of eight fields that are worked on together.
inline constexpr std::size_t kMostGroups = 64;

/// In three steps neighbours are moved together (apart), first bytes, then pairs, then fours. Dense
/// groups are read and written apart from that, at any byte: so the steps become vectors.
class EightFields {
  using Groups = std::array<std::uint64_t, kMostGroups>;

 public:
  explicit EightFields(unsigned bits) noexcept : bits_(bits), mask_{} {
    for (unsigned step = 0; step < 3; ++step) {
      const unsigned width = bits << step;  // of the fields that this step moves
      const unsigned stride = 16u << step;  // from one pair of them to the next
      for (unsigned at = 0; at < 64; at += stride)
        mask_[step] |= ((std::uint64_t{1} << width) - 1) << at;
    }
  }

  /// To `bits` bytes for each of n groups; 8 are written for the last.
  void pack(const std::uint8_t* bytes, std::size_t n, std::uint8_t* dense) const noexcept {
    Groups groups;
    for (std::size_t g = 0; g < n; ++g) groups[g] = packed(load<std::uint64_t>(bytes + 8 * g));
    for (std::size_t g = 0; g < n; ++g, dense += bits_) store(dense, groups[g]);
  }
  /// The inverse; 8 bytes are read for the last.
  void unpack(const std::uint8_t* dense, std::size_t n, std::uint8_t* bytes) const noexcept {
    Groups groups;
    for (std::size_t g = 0; g < n; ++g, dense += bits_) groups[g] = load<std::uint64_t>(dense);
    for (std::size_t g = 0; g < n; ++g) store(bytes + 8 * g, unpacked(groups[g]));
  }

 private:
  std::uint64_t packed(std::uint64_t bytes) const noexcept {
    GRADWIRE_UNROLL
    for (unsigned step = 0; step < 3; ++step) {
      const std::uint64_t odd = bytes & mask_[step] << (8u << step);
      bytes = (bytes & mask_[step]) | odd >> ((8 - bits_) << step);
    }
    return bytes;
  }
  std::uint64_t unpacked(std::uint64_t dense) const noexcept {
    GRADWIRE_UNROLL
    for (unsigned left = 3; left > 0; --left) {
      const unsigned step = left - 1;
      const std::uint64_t odd = dense << ((8 - bits_) << step) & mask_[step] << (8u << step);
      dense = (dense & mask_[step]) | odd;
    }
    return dense;
  }

  unsigned bits_;
  std::uint64_t mask_[3];
};

#ifdef GRADWIRE_HAS_AVX2

/// In one step, for simd::Target::avx2 where that is fast.
class FastEightFields {
 public:
  explicit FastEightFields(unsigned bits) noexcept
      : bits_(bits), mask_(((1u << bits) - 1) * std::uint64_t{0x0101010101010101}) {}
  GRADWIRE_AVX2 void pack(const std::uint8_t* bytes, std::size_t n,
                          std::uint8_t* dense) const noexcept {
    const FastEightFields own = *this;  // What is stored cannot change a copy.
    GRADWIRE_UNROLL
    for (std::size_t g = 0; g < n; ++g, dense += own.bits_)
      store(dense, std::uint64_t{_pext_u64(load<std::uint64_t>(bytes + 8 * g), own.mask_)});
  }
  GRADWIRE_AVX2 void unpack(const std::uint8_t* dense, std::size_t n,
                            std::uint8_t* bytes) const noexcept {
    for (std::size_t g = 0; g < n; ++g, dense += bits_)
      store(bytes + 8 * g, std::uint64_t{_pdep_u64(load<std::uint64_t>(dense), mask_)});
  }

 private:
  unsigned bits_;
  std::uint64_t mask_;
};

#endif

/// Calls function with a null pointer to the class that is the fastest here.
template <typename Function>
void with_eight_fields(const Function& function) {
#ifdef GRADWIRE_HAS_AVX2
  if (simd::has_fast_deposit()) return function(static_cast<FastEightFields*>(nullptr));
#endif
  function(static_cast<EightFields*>(nullptr));
}

}  // namespace gradwire::split
