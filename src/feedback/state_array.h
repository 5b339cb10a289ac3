// State with one number per parameter.
#pragma once

#include <algorithm>
#include <memory>

#include "base/state_memory.h"
#include "feedback/device_memory.h"

namespace gradwire::feedback {

/// An array in StateMemory, which describes its alignment and what a forked process sees.
template <typename T>
class BasicStateArray {
 public:
  BasicStateArray() = default;
  explicit BasicStateArray(std::span<const T> source) {
    create(source.size());
    std::ranges::copy(source, values().begin());
  }

  /// Gives an empty array `count` zeros, and leaves any other as it is.
  void create(std::size_t count) { memory_.create(count * sizeof(T)); }
  std::size_t size() const noexcept { return memory_.size() / sizeof(T); }
  bool empty() const noexcept { return size() == 0; }
  std::span<T> values() { return {static_cast<T*>(memory_.data()), size()}; }
  std::span<const T> values() const { return {static_cast<const T*>(memory_.data()), size()}; }
  void keep_from_children() noexcept { memory_.keep_from_children(); }

 private:
  StateMemory memory_;
};

/// Its operations are all that a training loop needs, so that it never reads the values itself.
/// An empty array stands for zeros, and none of them changes it.
///
/// It is in host memory until `place_on`. Its operations and copies then stay on that device.
class StateArray {
 public:
  using Address = DeviceMemory::Address;

  StateArray() = default;
  explicit StateArray(std::span<const float> source) : host_(source) {}
  StateArray(const StateArray& other) { *this = other; }
  StateArray(StateArray&&) noexcept = default;
  StateArray& operator=(const StateArray& other);
  StateArray& operator=(StateArray&&) noexcept = default;
  ~StateArray() = default;

  /// Gives an empty array `count` zeros, and leaves any other as it is.
  void create(std::size_t count) {
    if (!placed_) host_.create(count);
  }
  /// The same, and moves the array to the device.
  Address place_on(const std::shared_ptr<DeviceMemory>& memory, std::size_t count);
  /// Copies floats of a device. If that is full, a spike must not end the job: the host takes them.
  void assign(const std::shared_ptr<DeviceMemory>& memory, Address from, std::size_t count);
  bool is_on_device() const noexcept { return placed_ != nullptr; }
  std::size_t size() const noexcept { return placed_ ? placed_->count : host_.size(); }
  bool empty() const noexcept { return size() == 0; }
  /// It moves the array back to the host.
  std::span<float> values();
  /// Of an array on a device, this is a copy that lasts until the next change.
  std::span<const float> values() const;
  void keep_from_children() noexcept { host_.keep_from_children(); }

  void scale(float factor);
  /// Makes each value `own` times itself plus `factor` times that of an array of the same size.
  void combine(float own, float factor, const StateArray& other);
  void add(float factor, const StateArray& other) {
    if (!other.empty()) combine(1, factor, other);
  }
  bool is_zero() const;
  /// The sum of squares of the first `count` values. The host estimates it from a few thousand.
  double estimated_squares(std::size_t count) const;

 private:
  struct Placed {
    std::shared_ptr<DeviceMemory> memory;
    Address address;
    std::size_t count;
  };
  struct Free {
    void operator()(Placed* placed) const noexcept;
  };

  void allocate(const std::shared_ptr<DeviceMemory>& memory, std::size_t count);
  /// It fills in where the result goes.
  void blend(DeviceMemory::Blend blend);

  mutable BasicStateArray<float> host_;
  std::unique_ptr<Placed, Free> placed_;
};

}  // namespace gradwire::feedback
