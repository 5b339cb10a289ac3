// A method that codes with a network, which rank 0 trains on the samples of the first steps.
#pragma once

#include "methods/method.h"

namespace gradwire::lossy {

/// Its shared state is the network. Until there is one, rank 0 has a training state.
class LearnedMethod : public LossyMethod {
 public:
  using LossyMethod::LossyMethod;

  virtual void set_network(ByteSpan bytes) = 0;

  /// The result is empty unless this rank is training a network.
  virtual Bytes training_state() const = 0;
  virtual std::uint64_t training_state_bound() const = 0;
  /// Loads the shared state and a training state. It changes nothing if it throws.
  virtual void load(ByteSpan network, ByteSpan training_state) = 0;
};

}  // namespace gradwire::lossy
