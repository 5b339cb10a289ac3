// The scratch memory of one thread, which all its tensors share. Exchanges of several buckets
// interleave, so it carries nothing from one call of an exchange to the next.
#pragma once

#include <array>
#include <memory>

#include "lossy/codec/code_values.h"

namespace gradwire::lossy {

/// One rank's body in a sum over ranks.
struct SumTerm {
  bool is_decoded = false;  ///< `decoded` holds it; otherwise `symbols`
  BodySymbols symbols;
  Selected decoded;
};

struct CoderMemory {
  // For sending.
  std::vector<float> widened;  ///< a gradient, or a range of one, that is not read in place
  SelectScratch select;
  Selected selected;
  std::vector<float> transformed;  ///< values after a rotation or with ties broken
  CodeMemory codes;
  Coded coded;
  std::vector<float> rounded;          ///< what receivers decode of `selected`
  std::weak_ptr<const Selected> sent;  ///< the coder's copy of that, if it has error feedback
  BodyMemory body;
  lossless::EncoderMemory exact;
  Bytes encoded;

  // For receiving.
  DecodeMemory decode;
  Selected decoded;
  std::array<SumTerm, 4> terms;
  std::vector<float> sum, magnitudes;

  /// Buffers that an exchange moves out while it runs and returns when it has finished.
  std::vector<std::vector<std::int32_t>> spare_words;
};

}  // namespace gradwire::lossy
