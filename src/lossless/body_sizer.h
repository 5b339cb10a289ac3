// Measures a body instead of writing it. tensor_encoder.cc implements it with the writer itself.
#pragma once

#include <memory>

#include "lossless/tensor_encoder.h"

namespace gradwire::lossless {

/// A larger tensor is measured before it is written where two encodings compete, so that memory
/// never holds both.
inline constexpr std::size_t kMaxBytesToEncodeTwice = std::size_t{2} << 20U;

/// Finds the sizes that encode_planned would write, without keeping the bytes. It puts the tables
/// into the plan, so that they are not counted again. All arguments must outlive it.
class BodySizer {
 public:
  BodySizer(const TensorView& tensor, const CompressOptions& options, bool in_archive, Plan& plan,
            EncoderMemory& memory);
  ~BodySizer();
  std::size_t chunk_bytes(std::size_t c);
  std::size_t total_bytes();

 private:
  struct State;
  std::unique_ptr<State> state_;
};

}  // namespace gradwire::lossless
