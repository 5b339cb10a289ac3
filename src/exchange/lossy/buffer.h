// One tensor of a bucket during a step: where its gradient is, and where its mean goes.
//
// If the caller has the bucket in host memory, both are there and the mean is always dense.
// Otherwise the gradient comes in pieces and usually goes straight into the residual, and the mean
// stays in the form in which it has arrived: sparse, as two factors, or dense. Only a dense
// gradient or mean then takes memory for each element.
#pragma once

#include <atomic>
#include <mutex>
#include <variant>

#include "lossy/coder/coder.h"
#include "lossy/transform/products.h"

namespace gradwire::exchange {

/// A mean counts as sparse while it has at most one value for this many elements.
inline constexpr std::size_t kSparseRatio = 8;

class TensorBuffer {
 public:
  enum class Input : std::uint8_t {
    raw,       ///< `elements` has the gradient
    added,     ///< the residual has it
    lossless,  ///< `elements` has it, and it is sent as it is because it is not finite
  };

  TensorBuffer(DType dtype, std::size_t size) : dtype_(dtype), size_(size) {}
  /// Frees the last step's data. `memory` is the caller's, or null.
  void reset(std::uint8_t* memory);
  /// From now on, `put` multiplies a dense or sparse mean by this.
  void set_factor(float factor) noexcept { factor_ = factor; }
  float factor() const noexcept { return factor_; }
  /// From now on, `squared_norm` has the bits that a GPU finds: feedback's, of the rounded mean.
  void set_exact_norm(bool is_exact) noexcept { has_exact_norm_ = is_exact; }

  std::size_t size() const noexcept { return size_; }
  /// Threads may use different ranges at once, here and in the dense `put`.
  std::span<std::uint8_t> elements(std::size_t first, std::size_t n);
  /// Throws what `set_error` was given.
  Input input() const;
  void set_input(Input input) noexcept { input_ = input; }
  /// Notes that the caller's memory holds zeros, until the next call of `elements`.
  void note_zeros() noexcept { has_zeros_ = true; }
  bool is_in_place() const noexcept { return memory_ != nullptr; }
  void set_error(std::exception_ptr error) noexcept;

  void put(std::size_t first, std::span<const float> mean);
  /// The whole mean. The elements that it does not list are zero.
  void put(lossy::Selected mean);
  void put(lossy::LowRankMatrix mean, double squared_norm);

  double squared_norm();
  /// Null unless the mean is sparse.
  const lossy::Selected* sparse() const noexcept { return std::get_if<lossy::Selected>(&mean_); }
  /// Writes the elements from `first` on of a mean that is not sparse.
  void read(std::size_t first, std::span<std::uint8_t> out);

  /// Passes the elements from `first` to `last` of the mean to another rank, in their form.
  void write_range(std::size_t first, std::size_t last, Bytes& out);
  /// Throws corrupt or truncated.
  void read_range(std::size_t first, std::size_t last, ByteReader& in);
  std::size_t range_bound() const noexcept;

 private:
  /// The squares of a range. They are added in the order of the ranges, whatever the threads.
  struct Squares {
    std::size_t first = 0, n = 0;
    double sum = 0;
  };

  double exact_squares(const lossy::Selected& mean) const;

  DType dtype_;
  std::size_t size_;
  float factor_ = 1;
  bool has_exact_norm_ = false;
  std::uint8_t* memory_ = nullptr;
  Buffer storage_;  ///< in place of `memory_`
  Input input_ = Input::raw;
  std::atomic<bool> has_zeros_ = false;
  std::exception_ptr error_;
  std::variant<std::monostate, lossy::Selected, lossy::LowRankMatrix> mean_;
  std::vector<Squares> squares_;
  std::mutex mutex_;
};

}  // namespace gradwire::exchange
