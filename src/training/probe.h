// How training::Loop asks a front end for the numbers that it needs of the loop's gradients.
#pragma once

#include <map>

#include "training/clipping.h"

namespace gradwire::training {

/// What a front end finds of a pending tensor before a backward pass.
struct Sight {
  std::size_t tensor = 0;
  std::optional<double> size;  ///< This is any norm of its gradient, if it has one.
  bool has_stepped = false;    ///< Its optimizer has taken a step that was not reported.
};

/// These are elements of gradients by tensor, at the stride of Sums.
using Samples = std::map<std::size_t, std::vector<float>>;

/// Returns numbers that may still be on their way from a device. It is empty if there are none.
template <typename Numbers>
using Later = std::function<Numbers()>;

/// It reads `.grad` as it is now, and leaves out the tensors of which it knows nothing.
class Probe {
 public:
  Probe() = default;
  virtual ~Probe() = default;
  Probe(const Probe&) = delete;
  Probe& operator=(const Probe&) = delete;
  Probe(Probe&&) = delete;
  Probe& operator=(Probe&&) = delete;

  virtual std::vector<Sight> sights(const Numbers& tensors) = 0;
  /// They are without the loss scale.
  virtual Later<Norms> norms(const Numbers& tensors) = 0;
  virtual Later<Samples> samples(const Numbers& tensors) = 0;
  /// Otherwise a step's numbers are not read before the next pass, which spares the loop a wait.
  virtual bool is_immediate() const = 0;
};

}  // namespace gradwire::training
