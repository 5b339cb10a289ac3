// Decides whether a lossless all-reduce is coded, if its options leave that open.
//
// Now and then each rank codes a sample of its values. The opening vote of that transaction or the
// next takes the worst of all ranks' results, and later ones go by that. So all ranks decide alike.
#pragma once

#include "mpi/collectives/context.h"

namespace gradwire::mpi {

/// Both are 0 if nothing is known.
struct CodingCost {
  double byte_s = 0;  ///< These are the seconds of a node's coders for a byte on its link.
  double size_fraction = 0;
};

/// It belongs to one kind of call.
class CodingChoice {
 public:
  /// Tells whether coding can pay at all for so many bytes, so that the link is worth measuring.
  static bool is_open(const Communicator& communicator, std::uint64_t bytes);

  /// `competes` is that of training::CodingCase.
  CodingChoice(CodingCost assumed, bool competes) : agreed_(assumed), competes_(competes) {}

  bool codes(const Link& link, std::uint64_t bytes) const;

  /// Tells whether the next call should give samples. They are frequent at first.
  bool wants_sample() const noexcept;
  /// Tries the coder on a few of these values. Several samples count by the sizes of their buffers.
  void sample(const Communicator& communicator, DType dtype, ByteSpan values, int threads);
  /// Returns what the samples since the last call of it have shown.
  CodingCost take_own();
  /// Takes the maximum of those, after a successful transaction.
  void adopt(const CodingCost& worst) noexcept {
    if (worst.size_fraction > 0) agreed_ = worst;
  }
  void count_call() noexcept { ++calls_; }
  const CodingCost& agreed() const noexcept { return agreed_; }

 private:
  CodingCost agreed_;
  bool competes_;
  std::uint64_t calls_ = 0;
  CodingCost sums_;  ///< The samples are weighted by `sampled_`, which adds up their buffers.
  double sampled_ = 0;
};

}  // namespace gradwire::mpi
