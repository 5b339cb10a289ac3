// Values of selected elements to what a body holds of them.
// In: f32 values, a quantiser or none, draws.
// Out: symbols, their rule, scales; and what a receiver makes of them.
// Assumes: options have passed check_options.
#pragma once

#include <functional>
#include <variant>

#include "lossy/codec/body.h"
#include "lossy/quantise/quantise.h"

namespace gradwire::lossy {

/// Values are sent as they are, in f32.
struct ExactValues {};

/// Memory that keeps its capacity.
struct CodeMemory {
  Quantised quantised;
  std::vector<float> shifted;
};

/// A method's own quantiser. `code` has the contract of code_values.
struct CustomValues {
  std::function<bool(std::span<const float> values, const Draws&, CodeMemory&, Coded&)> code;
  std::size_t bucket_values = 0;  ///< values per scale; 0: one scale, or none
  unsigned bits = 8;              ///< see nominal_bits
};

/// How values are sent.
using ValueCoding = std::variant<ExactValues, QuantiseOptions, CustomValues>;

/// Values that share a scale; 0: all, or there is none.
std::size_t bucket_of(const ValueCoding& coding) noexcept;

/// About the bits of a value before entropy coding, for choosing an aggregation scheme.
unsigned nominal_bits(const ValueCoding& coding) noexcept;

/// False if a value is NaN or infinite: then `coded` is of no use. f16 gets a shift that puts the
/// largest magnitude just under the type's largest, so that small gradients are no subnormals;
/// powers of two become bf16.
[[nodiscard]] bool code_values(std::span<const float> values, const ValueCoding& coding,
                               const Draws& draws, CodeMemory& memory, Coded& coded);

}  // namespace gradwire::lossy
