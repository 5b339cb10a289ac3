#include "lossless/repeats/chunked_tensor.h"

#include <algorithm>

namespace gradwire::lossless {

// zstd sees no repeat across two chunks, but a slice decodes whole chunks. Short matches take zstd
// about 4 ns per byte, so this size takes 15 times as long as a chunk of another pipeline.
ChunkedTensor::ChunkedTensor(const TensorView& tensor)
    : data_(tensor.data), header_(plain_header(tensor)) {
  constexpr std::size_t kMaxBytes = std::size_t{384} << 10U;
  std::size_t elements = std::min(kMaxBytes, data_.size()) / header_.element_bytes();
  if (elements >= row_length()) elements -= elements % row_length();
  header_.pipeline = frame::Pipeline::repeats;
  header_.chunk_elements = static_cast<std::uint32_t>(elements);
}

void ChunkedTensor::encode_nested(ByteSpan elements, CompressOptions options, EncoderMemory& memory,
                                  Bytes& body) const {
  // Whole rows keep their shape, which the predictors need.
  const std::size_t n = elements.size() / header_.element_bytes();
  std::vector<std::uint64_t> shape = header_.dims;
  shape.front() = n / row_length();
  if (n % row_length() != 0) shape.assign(1, n);
  options.checksum = false;
  options.threads = 1;
  body.clear();
  encode_tensor({.dtype = header_.dtype, .shape = shape, .data = elements}, options, true, memory,
                body);
}

}  // namespace gradwire::lossless
