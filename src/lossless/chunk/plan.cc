#include "lossless/chunk/plan.h"

namespace gradwire::lossless {

frame::TensorHeader plain_header(const TensorView& tensor) {
  frame::TensorHeader header;
  header.dtype = tensor.dtype;
  header.dims.assign(tensor.shape.begin(), tensor.shape.end());
  header.elements = tensor.data.size() / element_size(tensor.dtype);
  header.streams_log2 = header.elements < 8192 ? 1 : 3;
  if (header.elements < 2048) header.streams_log2 = 0;
  return header;
}

Plan stored_plan(const TensorView& tensor) {
  Plan plan;
  plan.header = plain_header(tensor);
  plan.all_stored = true;
  return plan;
}

}  // namespace gradwire::lossless
