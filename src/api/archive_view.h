// A tensor of an archive that is read out of another entry (docs/spec/format.md 8.3).
#pragma once

#include <cstdint>
#include <span>
#include <vector>

#include "base/bytes.h"
#include "frame/tensor_header.h"
#include "gradwire/frame.h"

namespace gradwire::api {

class ArchiveView {
 public:
  static constexpr std::uint64_t kMostDescriptionBytes = 8 * (2 + 2 * frame::kMaxDimensions);

  /// The index of the entry that has the elements. Throws Error(corrupt) for an invalid
  /// description.
  static std::uint64_t base_of(const Tensor& description);

  /// Throws Error(corrupt) unless every element lies within the base.
  ArchiveView(const Tensor& description, const frame::TensorHeader& base);

  std::uint64_t base() const { return base_; }
  DType dtype() const { return dtype_; }
  const std::vector<std::uint64_t>& shape() const { return shape_; }
  std::uint64_t elements() const { return elements_; }
  std::uint64_t bytes() const { return elements_ * element_size(dtype_); }

  /// Fills `out` with the elements from number `first` on, in row-major order. They must exist.
  void gather(ByteSpan base, std::uint64_t first, std::span<std::uint8_t> out) const;

 private:
  std::uint64_t base_;
  DType dtype_;
  std::uint64_t offset_;
  std::uint64_t elements_ = 1;
  std::vector<std::uint64_t> shape_, strides_;
};

}  // namespace gradwire::api
