#pragma once

#include <cstddef>
#include <string_view>

namespace nccl_on_cpu {

struct DataType {
  std::string_view name;
  int nccl_id;
  std::size_t width;
  /// Adds `size` bytes of elements, rounding to nearest even. `sum` may be the same as `a`.
  void (*add)(std::byte* sum, const std::byte* a, const std::byte* b, std::size_t size);
};

/// One of u8, f16, bf16 and f32. Throws for other names.
const DataType& data_type(std::string_view name);

}  // namespace nccl_on_cpu
