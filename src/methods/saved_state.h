// The stored format of a LossyState (docs/spec/exchange-protocol.md 9.7), and the checks that a
// saved state fits a run.
#pragma once

#include <map>
#include <string>

#include "methods/rules.h"

namespace gradwire::lossy {

struct SavedTensor {
  std::vector<std::uint64_t> shape;
  bool is_exact = false;
  ByteSpan state;  ///< the result of TensorCoder::save
};

/// A parsed state. Its spans point into the saved bytes, which must outlive it.
struct SavedState {
  std::string spec;
  unsigned rank = 0, world = 1;
  std::uint64_t step = 0;
  ByteSpan shared;  ///< the result of LossyMethod::shared_state
  std::map<std::string, SavedTensor, std::less<>> tensors;
  Defaults defaults = Defaults::tuned;
  ByteSpan training;  ///< the result of LearnedMethod::training_state, which only rank 0 keeps
};

/// Verifies the checksum. The states of the tensors and the method are parsed by their owners.
SavedState parse_state(ByteSpan bytes);
Bytes serialize_state(const SavedState& saved);

// These write a state piece by piece, so that a running job need not copy its residuals.

/// Writes everything before the tensors, of which there are `count`.
void write_state_head(const SavedState& saved, std::size_t count, const ByteSink& sink);
/// Writes everything before a tensor's state.
void write_tensor_head(std::string_view name, std::span<const std::uint64_t> shape, bool is_exact,
                       const ByteSink& sink);
/// `tensor` has the fields of a SavedTensor.
void write_saved_tensor(std::string_view name, const auto& tensor, const ByteSink& sink) {
  write_tensor_head(name, tensor.shape, tensor.is_exact, sink);
  sink_sized(tensor.state, sink);
}

// `fields` writes the head and the tensors, and these complete the state with its checksum.

void write_with_checksum(const ByteSource& fields, const ByteSink& sink);
std::size_t size_with_checksum(const ByteSource& fields);
Bytes bytes_with_checksum(const ByteSource& fields);

// These throw invalid_argument if the run differs from the state.

[[noreturn]] void refuse_spec(const SavedState& saved, std::string_view spec);
void check_owner(const SavedState& saved, unsigned rank, unsigned world);
void check_shape(std::string_view name, std::span<const std::uint64_t> known,
                 std::span<const std::uint64_t> given);
void check_exact(std::string_view name, bool known, bool given);

/// Up to release 0.6, low-rank methods sent short stacks of matrices losslessly, without state.
bool was_exempt_stack(const MethodRules& methods, std::string_view name, const SavedTensor& saved);

}  // namespace gradwire::lossy
