// A method that codes with a network, which the caller trains on the samples that it collects.
#pragma once

#include "methods/method.h"

namespace gradwire::lossy {

/// What a trainer has to know. LossyState documents each field.
struct Training {
  bool is_ring = false;
  bool has_linear_decoder = false;
  std::uint64_t steps = 0;  ///< after the pipeline's `start`
};

/// Its shared state is the network.
class LearnedMethod : public LossyMethod {
 public:
  using LossyMethod::LossyMethod;

  virtual Training training() const noexcept = 0;
  virtual std::vector<LearningSample> take_samples() = 0;
  virtual void set_network(ByteSpan bytes) = 0;
};

}  // namespace gradwire::lossy
