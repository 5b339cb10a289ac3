// Raw bits of a block of elements (docs/spec/format.md 6.5), between a bitstream and the
// elements' low bits. In: elements of 16 bits, for each a mask of its low bits that stand in the
// stream. Out: those bits of all elements, one after the other; or the elements with them. Assumes:
// masks are 2^r - 1 with r <= 10; where elements are filled, their masked bits are 0.
#pragma once

#include <cstddef>
#include <cstdint>

#include "base/bits.h"

namespace gradwire::predict {

void put_raw(const std::uint16_t* elements, const std::int16_t* masks, std::size_t n,
             BitWriter& raw) noexcept;
void take_raw(const std::int16_t* masks, std::size_t n, std::uint16_t* elements,
              SlackBitReader& raw) noexcept;

}  // namespace gradwire::predict
