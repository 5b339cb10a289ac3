// An all-reduce rounds a sum to its dtype before it divides, so in f16 a mean that fits may
// overflow. This collective follows it, and averages those elements again in f32. They are the same
// on all ranks. All others keep their bits.
#pragma once

#include "mpi/collectives/direct_allreduce.h"

namespace gradwire::mpi {

class HalfOverflows final : public Collective {
 public:
  /// This rank's share of the means is `values` times `factor`.
  struct Terms {
    ByteSpan values;
    DType dtype = DType::f16;
    double factor = 1;
    std::shared_ptr<Buffer> copy;  ///< It holds the values, unless the caller does.

    /// Copies values that the all-reduce will overwrite.
    static Terms copy_of(Context& context, ByteSpan halves, double factor);
  };

  HalfOverflows(Context& context, SumOrder order, std::span<std::uint8_t> means, Terms terms)
      : context_(&context),
        tags_(context.take_tags()),
        order_(order),
        means_(means),
        terms_(std::move(terms)) {}

  bool progress() override;
  bool is_done() const override { return is_done_; }

 private:
  void begin();
  void end();

  Context* context_;
  int tags_;
  SumOrder order_;
  std::span<std::uint8_t> means_;
  Terms terms_;
  Bytes floats_;
  std::optional<DirectAllreduce> mean_;
  bool is_done_ = false;
};

}  // namespace gradwire::mpi
