// The tests of src/device run its kernels on fibers, or with GRADWIRE_TEST_DEVICE=cuda on a GPU.
#pragma once

#include <algorithm>
#include <cmath>
#include <random>

#include "base/environment.h"
#include "base/number.h"
#include "simt/fiber_device.h"

namespace gradwire::device::testing {

inline constexpr std::array kCodedTypes{DType::bf16, DType::f16, DType::f32};

inline Device& test_device() {
  static simt_on_cpu::FiberDevice fibers;
  return environment_variable("GRADWIRE_TEST_DEVICE") == "cuda" ? open_gpu(0, nullptr) : fibers;
}

/// It ends where its allocation does, so that a sanitizer sees any access behind it.
class TestBuffer {
 public:
  explicit TestBuffer(const Bytes& bytes, std::size_t misalignment = 0)
      : buffer_(test_device(), misalignment + bytes.size(), nullptr), misalignment_(misalignment) {
    test_device().copy(address(), address_of(bytes.data()), bytes.size(), nullptr);
    test_device().wait(nullptr);
  }

  Address address() const { return buffer_.address() + misalignment_; }

  Bytes read() const {
    Bytes bytes(buffer_.size() - misalignment_);
    test_device().copy(address_of(bytes.data()), address(), bytes.size(), nullptr);
    test_device().wait(nullptr);
    return bytes;
  }

 private:
  DeviceBuffer buffer_;
  std::size_t misalignment_;
};

inline std::mt19937 seeded(u32 seed) { return std::mt19937(seed); }

enum class Content : u8 {
  normal,
  zeros,
  few_zeros,
  half_zeros,
  few_values,
  autocast,
  autocast_sums,
  smooth,
  special,
  constant,
  noise,
};
inline constexpr unsigned kContents = 11;

inline float value_of(Content content, std::size_t index, std::mt19937& random) {
  constexpr std::array<u32, 10> kSpecial{
      0x80000000, 0,          1,          0x8000ffff, 0x00010000,
      0x33800000, 0x7f800000, 0xff800000, 0x7fc12345, 0x7f7fffff,
  };
  const auto normal = [&] { return std::normal_distribution<float>(0, 0.01F)(random); };
  switch (content) {
    case Content::zeros:
      return 0;
    case Content::few_zeros:
      return random() % 70 == 0 ? 0 : normal();
    case Content::half_zeros:
      return std::max(normal(), 0.0F);
    case Content::few_values:
      return random() % 300 == 0 ? normal() : 0;
    case Content::autocast:
      return round_to_bf16(normal());
    case Content::autocast_sums:
      return round_to_bf16(normal()) + round_to_bf16(normal());
    case Content::smooth:
      return std::ldexp(1 + normal(), -static_cast<int>(index / 9 * 7 % 6));
    case Content::special:
      return random() % 3 == 0 ? normal()
                               : std::bit_cast<float>(kSpecial[random() % kSpecial.size()]);
    case Content::constant:
      return 1;
    default:
      return normal();
  }
}

inline Bytes values_of(DType dtype, std::size_t count, Content content, std::mt19937& random) {
  Bytes bytes(count * element_size(dtype));
  with_number(dtype, [&]<class Type>(Type) {
    for (std::size_t i = 0; i < count; ++i)
      Type::store(&bytes[i * Type::kBytes], value_of(content, i, random));
  });
  if (content == Content::noise)
    std::ranges::generate(bytes, [&] { return static_cast<u8>(random()); });
  return bytes;
}

/// Runs of any contents, which begin anywhere in a tile.
inline Bytes mixed_values(DType dtype, std::size_t count, std::mt19937& random) {
  Bytes bytes;
  for (std::size_t left = count; left > 0;) {
    const std::size_t length =
        std::min<std::size_t>(left, 1 + random() % (random() % 2 == 0 ? 300 : 9000));
    const Bytes run = values_of(dtype, length, static_cast<Content>(random() % kContents), random);
    bytes.insert(bytes.end(), run.begin(), run.end());
    left -= length;
  }
  return bytes;
}

}  // namespace gradwire::device::testing
