// Lossy coding of a tensor's successive updates, for senders with a transport of their own, such as
// the clients of federated learning. Receivers keep no state: `decompress` reads every frame.
#pragma once

#include <cstdint>
#include <span>
#include <string_view>
#include <vector>

#include "gradwire/compress.h"

namespace gradwire {

struct CompressedUpdate {
  /// Empty if the method leaves this update lossless (`dense_vectors`, `dense_below`, `start`,
  /// `nan=pass`) and `clip` does not change it. The caller then sends it in its own way.
  std::vector<std::uint8_t> frame;
  /// The error-feedback residual and the method's other state, for the next call.
  std::vector<std::uint8_t> state;
};

/// Like `compress_lossy`, but continues from `state`, which is empty in the first call. `step`
/// counts from 0 and drives the method's schedules; together with `name` it seeds random numbers.
/// Throws as `compress_lossy` does, and for a state that is malformed or has another shape.
CompressedUpdate compress_update(const TensorView& update, std::string_view spec,
                                 std::string_view name, std::uint64_t step,
                                 std::span<const std::uint8_t> state);

}  // namespace gradwire
