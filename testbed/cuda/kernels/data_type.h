#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <string_view>

namespace cuda_on_cpu {

/// In NCCL's order.
enum class Operator { sum, product, max, min };

/// Combines `size` bytes of elements, rounding to nearest even. `result` may be the same as `a`.
using Reduction = void (*)(std::byte* result, const std::byte* a, const std::byte* b,
                           std::size_t size);

/// Multiplies `size` bytes of elements by the element in the low bits of `factor`.
using Scale = void (*)(std::byte* result, const std::byte* a, std::uint64_t factor,
                       std::size_t size);

struct DataType {
  std::string_view name;
  int nccl_id;
  std::size_t width;
  std::array<Reduction, 4> reductions;  // By operator.
  Scale scale;

  /// A kernel's scalar argument is either an element or a device pointer to one.
  std::uint64_t read_scalar(std::uint64_t argument, bool is_pointer) const;
};

/// One of i8, u8, i32, u32, i64, u64, f16, bf16, f32 and f64. Throws for other names.
const DataType& data_type(std::string_view name);
/// The same by ncclDataType_t.
const DataType& data_type(int nccl_id);

}  // namespace cuda_on_cpu
