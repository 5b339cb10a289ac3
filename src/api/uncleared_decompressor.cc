#include "api/uncleared_decompressor.h"

#include "api/frame_access.h"

namespace gradwire::api {

UnclearedDecompressor::UnclearedDecompressor(const DecompressOptions& options) : options_(options) {
  check_options(options);
}

UnclearedTensor UnclearedDecompressor::decompress(std::span<const std::uint8_t> frame) {
  const OpenTensor opened =
      open_frame(frame, output_budget(options_, frame.size()), options_.verify);
  UnclearedTensor tensor{.dtype = opened.header().dtype, .shape = opened.header().dims, .data = {}};
  opened.restore(tensor.data, options_.threads, scratch_);
  return tensor;
}

}  // namespace gradwire::api
