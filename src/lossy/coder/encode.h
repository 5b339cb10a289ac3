// Steps 2 and 3 of coder.h's protocol for the shared stages: selecting and quantizing values, and
// writing them as a body (docs/spec/format.md 11).
#pragma once

#include "lossy/coder/coder.h"
#include "lossy/transform/rotation.h"

namespace gradwire::lossy {

/// Values of a whole tensor, or of a range that is coded as a tensor of one dimension.
struct ValueRange {
  std::span<const float> values;
  std::optional<std::size_t> first = std::nullopt;  ///< of a range, in the tensor
  bool is_mean = false;  ///< They are a mean over ranks, and not from the residual.
};

/// Selects and quantizes into `memory.selected` and `memory.coded`, and notes what is sent. With a
/// selector, `memory.rounded` has what receivers decode. False if a value is not finite.
[[nodiscard]] bool compress_values(TensorCoder& coder, const ValueRange& values,
                                   const CoderStep& step, CoderMemory& memory);

/// What receivers decode of the range that was compressed last. Valid until `memory` is used again.
std::span<const float> decode_compressed(const TensorCoder& coder, const ValueRange& range,
                                         const CoderStep& step, CoderMemory& memory);

/// Compresses, and appends the body of a tensor of `dtype`. Values that are not finite throw
/// invalid_argument, unless the pipeline passes them on; the body is then a lossless one.
BodyBytes encode_lossy(TensorCoder& coder, const ValueRange& values, DType dtype,
                       const CoderStep& step, frame::BodyEnd end, CoderMemory& memory, Bytes& out);

/// Appends a lossless body.
BodyBytes encode_exact(const Gradient& elements, std::span<const std::uint64_t> shape,
                       frame::BodyEnd end, CoderMemory& memory, Bytes& out);

/// Steps 1 to 3 for a tensor outside an exchange, after committing the step before.
BodyBytes encode_tensor(TensorCoder& coder, const Gradient& gradient, const CoderStep& step,
                        frame::BodyEnd end, CoderMemory& memory, Bytes& out);

/// How a range of n elements is rotated before it is quantized, if at all.
std::optional<Rotation> rotation_of(const TensorCoder& coder, std::size_t n, const CoderStep& step);

}  // namespace gradwire::lossy
