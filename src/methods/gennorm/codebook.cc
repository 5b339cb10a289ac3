#include "methods/gennorm/codebook.h"

#include <cmath>

namespace gradwire::lossy {

Levels uniform_levels(unsigned levels, double step) {
  Levels result(levels);
  const double middle = 0.5 * (levels - 1);
  for (unsigned i = 0; i < levels; ++i) result[i] = static_cast<float>((i - middle) * step);
  return result;
}

Levels float_levels(unsigned exponent_bits, unsigned fraction_bits) {
  const unsigned half = (1u << (exponent_bits + fraction_bits)) - 1;
  Levels result(2 * std::size_t{half} + 1);
  const unsigned hidden = 1u << fraction_bits;
  for (unsigned code = 0; code <= half; ++code) {
    const unsigned exponent = code >> fraction_bits;
    const unsigned fraction = code & (hidden - 1);
    const double size = exponent == 0 ? fraction
                                      : std::ldexp(static_cast<double>(hidden + fraction),
                                                   static_cast<int>(exponent) - 1);
    result[half + code] = static_cast<float>(size);
    result[half - code] = -static_cast<float>(size);
  }
  return result;
}

}  // namespace gradwire::lossy
