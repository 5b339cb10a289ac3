// What a StateArray asks of a device. src/device implements it.
#pragma once

#include <cstdint>
#include <span>

namespace gradwire::feedback {

/// Its operations run in the order of their calls, behind the host. Any thread may make them.
class DeviceMemory {
 public:
  /// The host must not follow it. An operand of 0 stands for zeros.
  using Address = std::uint64_t;

  /// to = own_factor * own, and with `adds` also + other_factor * other.
  struct Blend {
    Address to = 0;
    std::size_t count = 0;
    Address own = 0;
    float own_factor = 1;
    bool adds = false;
    Address other = 0;
    float other_factor = 0;
  };

  DeviceMemory() = default;
  DeviceMemory(const DeviceMemory&) = delete;
  DeviceMemory& operator=(const DeviceMemory&) = delete;
  DeviceMemory(DeviceMemory&&) = delete;
  DeviceMemory& operator=(DeviceMemory&&) = delete;
  virtual ~DeviceMemory() = default;

  /// Throws limit if the device is full.
  virtual Address allocate(std::size_t count) = 0;
  virtual void free(Address floats) noexcept = 0;
  virtual void blend(const Blend& blend) = 0;
  // These may wait for the device.
  /// Allocates an array with these values, or with zeros if there are none.
  virtual Address create(std::size_t count, std::span<const float> values) = 0;
  virtual void download(std::span<float> values, Address from) = 0;
  virtual double squared_norm(Address floats, std::size_t count) = 0;
};

}  // namespace gradwire::feedback
