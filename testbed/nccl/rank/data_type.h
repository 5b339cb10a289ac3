#pragma once

#include <array>
#include <cstddef>
#include <string_view>

namespace nccl_on_cpu {

/// In NCCL's order.
enum class Operator { sum, product, max, min };

/// Combines `size` bytes of elements, rounding to nearest even. `result` may be the same as `a`.
using Reduction = void (*)(std::byte* result, const std::byte* a, const std::byte* b,
                           std::size_t size);

struct DataType {
  std::string_view name;
  int nccl_id;
  std::size_t width;
  std::array<Reduction, 4> reductions;  // By operator.
};

/// One of u8, i32, i64, f16, bf16, f32 and f64. Throws for other names.
const DataType& data_type(std::string_view name);

}  // namespace nccl_on_cpu
