// Symbols of which most stand for zero, without those (docs/spec/format.md 11.2).
// In: a tensor's symbols, one an element.
// Out: the elements whose symbols stand for something else, and these symbols.
// Assumes: the symbols are a quantiser's own.
#pragma once

#include "lossy/codec/body.h"

namespace gradwire::lossy {

/// Fills `indices` and `kept`, whose values are those of `coded` at the indices. False, and both
/// are of no use, where a body of them alone may not be shorter, or cannot say the same: no symbol
/// is +0.0, elements have several scales, or too many are not zero.
bool take_nonzero(const Coded& coded, Indices& indices, Coded& kept);

}  // namespace gradwire::lossy
