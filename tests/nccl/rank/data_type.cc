#include "data_type.h"

#include <array>
#include <bit>
#include <cstdint>
#include <stdexcept>
#include <string>

namespace nccl_on_cpu {
namespace {

struct Bfloat16 {
  std::uint16_t bits;

  float widened() const { return std::bit_cast<float>(std::uint32_t{bits} << 16U); }
  Bfloat16 operator+(Bfloat16 other) const {
    const auto sum = std::bit_cast<std::uint32_t>(widened() + other.widened());
    return {static_cast<std::uint16_t>((sum + 0x7fff + (sum >> 16U & 1U)) >> 16U)};
  }
};

template <class T>
[[gnu::always_inline]] inline void add(std::byte* sum, const std::byte* a, const std::byte* b,
                                       std::size_t size) {
  for (std::size_t i = 0; i < size / sizeof(T); ++i) {
    reinterpret_cast<T*>(sum)[i] =
        static_cast<T>(reinterpret_cast<const T*>(a)[i] + reinterpret_cast<const T*>(b)[i]);
  }
}

/// In a benchmark the additions take CPU time from the transport, so they should be quick.
template <class T>
[[gnu::target("avx2")]] void add_avx2(std::byte* sum, const std::byte* a, const std::byte* b,
                                      std::size_t size) {
  add<T>(sum, a, b, size);
}

template <class T>
DataType describe(std::string_view name, int nccl_id) {
  return {
      .name = name,
      .nccl_id = nccl_id,
      .width = sizeof(T),
      .add = __builtin_cpu_supports("avx2") ? add_avx2<T> : add<T>,
  };
}

}  // namespace

const DataType& data_type(std::string_view name) {
  static const std::array types{
      describe<std::uint8_t>("u8", 1),
      describe<_Float16>("f16", 6),
      describe<float>("f32", 7),
      describe<Bfloat16>("bf16", 9),
  };
  for (const DataType& type : types) {
    if (type.name == name) return type;
  }
  throw std::invalid_argument("unknown data type " + std::string(name));
}

}  // namespace nccl_on_cpu
