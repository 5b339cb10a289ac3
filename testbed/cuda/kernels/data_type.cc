#include "data_type.h"

#include <array>
#include <bit>
#include <cstdint>
#include <cstring>
#include <stdexcept>
#include <string>

#include "cuda/runtime/pointer.h"

namespace cuda_on_cpu {
namespace {

struct Bfloat16 {
  std::uint16_t bits;

  explicit Bfloat16(float value) {
    const auto wide = std::bit_cast<std::uint32_t>(value);
    bits = static_cast<std::uint16_t>((wide + 0x7fff + (wide >> 16U & 1U)) >> 16U);
  }
  // NOLINTNEXTLINE(cppcoreguidelines-explicit-constructor): It computes as a float.
  operator float() const { return std::bit_cast<float>(std::uint32_t{bits} << 16U); }
};

/// GCC 11 has no _Float16 on x86-64.
struct Float16 {
  std::uint16_t bits;

  explicit Float16(float value) {
    const auto wide = std::bit_cast<std::uint32_t>(value);
    const std::uint32_t magnitude = wide & 0x7fffffffU;
    std::uint32_t narrow = 0x7c00;  // This is infinity.
    if (magnitude > 0x7f800000U) {
      narrow = 0x7e00U | (magnitude >> 13U & 0x3ffU);
    } else if (magnitude < std::bit_cast<std::uint32_t>(0x1p-14F)) {
      // A sum with 0.5 is rounded to a multiple of 2^-24, as a subnormal number must be.
      narrow = std::bit_cast<std::uint32_t>(std::bit_cast<float>(magnitude) + 0.5F) & 0x7ffU;
    } else if (magnitude < std::bit_cast<std::uint32_t>(0x1p16F)) {
      narrow = (magnitude - kBiasDifference + 0xfff + (magnitude >> 13U & 1U)) >> 13U;
    }
    bits = static_cast<std::uint16_t>((wide >> 16U & 0x8000U) | narrow);
  }
  // NOLINTNEXTLINE(cppcoreguidelines-explicit-constructor): It computes as a float.
  operator float() const {
    const std::uint32_t magnitude = bits & 0x7fffU;
    std::uint32_t wide = (magnitude << 13U) + kBiasDifference;
    if (magnitude >= 0x7c00) wide |= 0x7f800000U;
    if (magnitude < 0x400) {
      wide = std::bit_cast<std::uint32_t>(static_cast<float>(magnitude) * 0x1p-24F);
    }
    return std::bit_cast<float>((bits & 0x8000U) << 16U | wide);
  }

  static constexpr std::uint32_t kBiasDifference = (127U - 15U) << 23U;
};

template <class T, Operator kOperator>
[[gnu::always_inline]] inline void reduce(std::byte* result, const std::byte* a, const std::byte* b,
                                          std::size_t size) {
  for (std::size_t i = 0; i < size / sizeof(T); ++i) {
    const T x = reinterpret_cast<const T*>(a)[i];
    const T y = reinterpret_cast<const T*>(b)[i];
    T& z = reinterpret_cast<T*>(result)[i];
    if constexpr (kOperator == Operator::sum) z = static_cast<T>(x + y);
    if constexpr (kOperator == Operator::product) z = static_cast<T>(x * y);
    if constexpr (kOperator == Operator::max) z = x < y ? y : x;
    if constexpr (kOperator == Operator::min) z = y < x ? y : x;
  }
}

/// In a benchmark the additions take CPU time from the transport, so they should be quick.
template <class T>
[[gnu::target("avx2")]] void add_avx2(std::byte* sum, const std::byte* a, const std::byte* b,
                                      std::size_t size) {
  reduce<T, Operator::sum>(sum, a, b, size);
}

template <class T>
void multiply(std::byte* result, const std::byte* a, std::uint64_t factor, std::size_t size) {
  const T x = std::bit_cast<std::array<T, 8 / sizeof(T)>>(factor).front();
  for (std::size_t i = 0; i < size / sizeof(T); ++i) {
    reinterpret_cast<T*>(result)[i] = static_cast<T>(x * reinterpret_cast<const T*>(a)[i]);
  }
}

template <class T>
DataType describe(std::string_view name, int nccl_id) {
  return {
      .name = name,
      .nccl_id = nccl_id,
      .width = sizeof(T),
      .reductions =
          {
              __builtin_cpu_supports("avx2") ? add_avx2<T> : reduce<T, Operator::sum>,
              reduce<T, Operator::product>,
              reduce<T, Operator::max>,
              reduce<T, Operator::min>,
          },
      .scale = multiply<T>,
  };
}

const auto& all_types() {
  static const std::array types{
      describe<std::int8_t>("i8", 0),   describe<std::uint8_t>("u8", 1),
      describe<std::int32_t>("i32", 2), describe<std::uint32_t>("u32", 3),
      describe<std::int64_t>("i64", 4), describe<std::uint64_t>("u64", 5),
      describe<Float16>("f16", 6),      describe<float>("f32", 7),
      describe<double>("f64", 8),       describe<Bfloat16>("bf16", 9),
  };
  return types;
}

}  // namespace

std::uint64_t DataType::read_scalar(std::uint64_t argument, bool is_pointer) const {
  if (is_pointer) std::memcpy(&argument, on_host(std::bit_cast<void*>(argument)), width);
  return argument;
}

const DataType& data_type(int nccl_id) {
  const auto index = static_cast<std::size_t>(nccl_id);
  if (index >= all_types().size()) throw std::invalid_argument("sums of fp8 are not implemented");
  return all_types()[index];
}

const DataType& data_type(std::string_view name) {
  for (const DataType& type : all_types()) {
    if (type.name == name) return type;
  }
  throw std::invalid_argument("unknown data type " + std::string(name));
}

}  // namespace cuda_on_cpu
