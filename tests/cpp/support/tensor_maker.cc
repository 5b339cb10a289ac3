// Compiled with optimization and without sanitizers, unlike the tests: drawing their inputs would
// otherwise take a large part of their time.
#include "support/tensor_testing.h"

namespace gradwire::testing {

// Flattened, or the linker could pick the tests' slow copies of the inline functions.
[[gnu::flatten]] Owned TensorMaker::operator()(DType dtype, const Shape& shape, Content content) {
  const std::uint64_t n = element_count(shape);
  const std::size_t width = element_size(dtype);
  const std::uint64_t rows = shape.size() < 2 || n == 0 ? 1 : shape[0];
  const std::uint64_t columns = n == 0 ? 1 : n / rows;
  Owned tensor{.dtype = dtype, .shape = shape, .data = Bytes(n * width)};
  row_scale_ = scales(rows);
  column_scale_ = scales(std::min<std::uint64_t>(columns, 4096));
  constant_ = random_();
  for (std::uint64_t i = 0; i < n; ++i) {
    const std::uint64_t bits = element(dtype, content, i / columns, i % columns);
    std::memcpy(tensor.data.data() + i * width, &bits, width);
  }
  return tensor;
}

}  // namespace gradwire::testing
