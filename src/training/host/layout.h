// Where a model's gradients lie in the caller's buffer, and how that is cut into buckets.
#pragma once

#include <span>
#include <string>
#include <vector>

#include "gradwire/averager_types.h"

namespace gradwire::training::host {

// The public header of the averager declares what it takes.
using mpi::AdamSettings;
using mpi::OptimizerSettings;
using mpi::OtherOptimizer;
using mpi::ParameterInfo;
using mpi::SeenGradient;
using mpi::SgdSettings;
using mpi::SharedOption;
using mpi::WeightReader;

/// Neighboring gradients of one dtype, which travel in one all-reduce.
struct Bucket {
  DType dtype = DType::f32;
  std::vector<std::size_t> parameters;
  std::size_t offset = 0;
  std::size_t bytes = 0;

  std::span<std::uint8_t> part_of(std::span<std::uint8_t> buffer) const {
    return buffer.subspan(offset, bytes);
  }
};

class Layout {
 public:
  /// Throws invalid_argument for a name that is given twice, and if nothing can be trained.
  explicit Layout(std::vector<ParameterInfo> parameters);

  const std::vector<ParameterInfo>& parameters() const noexcept { return parameters_; }
  /// They are sorted by their first parameters, so a backward pass fills the last one first.
  const std::vector<Bucket>& buckets() const noexcept { return buckets_; }
  std::size_t bytes() const noexcept { return bytes_; }

  /// Throws invalid_argument unless this is the number of a trained parameter.
  void check_trained(std::size_t parameter) const;
  /// Throws invalid_argument, and names the argument, unless the buffer has the right size.
  void check_buffer(const char* name, std::span<const std::uint8_t> buffer) const;
  std::size_t offset(std::size_t parameter) const { return places_[parameter].offset; }
  std::size_t bytes_of(std::size_t parameter) const { return places_[parameter].bytes; }
  std::size_t bucket_of(std::size_t parameter) const { return places_[parameter].bucket; }
  std::span<std::uint8_t> part_of(std::span<std::uint8_t> buffer, std::size_t parameter) const {
    return buffer.subspan(places_[parameter].offset, places_[parameter].bytes);
  }

  /// Returns a line for each parameter, for the ranks to compare.
  std::string describe() const;

 private:
  struct Place {
    std::size_t offset = 0;
    std::size_t bytes = 0;
    std::size_t bucket = 0;
  };

  void measure();
  void place(DType dtype, std::size_t total);

  std::vector<ParameterInfo> parameters_;
  std::vector<Place> places_;
  std::vector<Bucket> buckets_;
  std::size_t bytes_ = 0;
};

}  // namespace gradwire::training::host
