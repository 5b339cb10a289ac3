#pragma once

#include "lossy/transform/products.h"
#include "methods/choco/method.h"

namespace gradwire::choco {

/// Compresses one tensor's differences. It has no error feedback, because whatever is not sent
/// remains in the next difference.
class DifferenceCoder {
 public:
  DifferenceCoder(const Settings& settings, const LossyTensor& tensor, unsigned rank,
                  unsigned world);

  /// Appends a message and returns what receivers decode. That is scaled by least squares, which
  /// makes unbiased compressors contractive too. Results are valid until `memory` is used again.
  std::span<const float> encode(std::span<const float> difference, const lossy::CoderStep& step,
                                lossy::CoderMemory& memory, LossyBytes& counted, Bytes& out);
  std::span<const float> decode(ByteReader& in, std::uint64_t step,
                                lossy::CoderMemory& memory) const;

  /// A step size from the share of normal noise that a message carries. Alters the coder's state.
  double suggest_gamma(lossy::CoderMemory& memory);

  const std::string& name() const noexcept { return coder_.name(); }
  std::size_t elements() const noexcept { return coder_.elements(); }
  std::size_t max_message_bytes() const;

  void save(Bytes& out) const;
  void load(ByteReader& in);

 private:
  bool is_low_rank(std::uint64_t step) const { return matrix_rank_ > 0 && !coder_.is_dense(step); }
  void write_factors(std::span<const float> matrix, std::uint64_t step, Bytes& out);
  std::span<float> read_unscaled(ByteReader& in, std::uint64_t step,
                                 lossy::CoderMemory& memory) const;

  lossy::TensorCoder coder_;
  lossy::MatrixView view_{};
  std::size_t matrix_rank_ = 0;
  std::vector<float> right_;  ///< the warm start of the power iteration
};

}  // namespace gradwire::choco
