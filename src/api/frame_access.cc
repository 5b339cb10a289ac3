#include "api/frame_access.h"

#include <algorithm>

#include "base/fail.h"
#include "base/simd/simd.h"
#include "base/threads/parallel.h"

namespace gradwire::api {
namespace {

std::string dims_text(std::span<const std::uint64_t> dims) {
  return formatted("({})", joined(dims, ", "));
}

}  // namespace

std::uint64_t output_budget(const DecompressOptions& options, std::uint64_t size,
                            std::uint64_t reference) noexcept {
  if (options.max_output != 0) return options.max_output;
  return std::max(default_max_output(size), reference);
}

void refuse_archive(const frame::Prelude& prelude) {
  if (!prelude.archive()) return;
  fail(ErrorKind::invalid_argument,
       "flags at byte 6: this frame is an archive of many tensors; open it as one");
}

OpenTensor open_frame(ByteSpan bytes, std::uint64_t max_output, bool verify) {
  const frame::Prelude prelude = frame::read_prelude(bytes);
  refuse_archive(prelude);
  return OpenTensor(
      bytes, {prelude.header_bytes, 0, prelude.checksums(), prelude.lossy(), prelude.delta()},
      max_output, verify);
}

ScratchPool::Item ScratchPool::take() {
  const std::lock_guard lock(mutex_);
  if (free_.empty()) return std::make_unique<DecodeScratch>();
  Item item = std::move(free_.back());
  free_.pop_back();
  return item;
}

void ScratchPool::give(Item item) {
  const std::lock_guard lock(mutex_);
  free_.push_back(std::move(item));
}

std::uint64_t tensor_bytes(DType dtype, std::span<const std::uint64_t> shape) {
  const auto id = static_cast<unsigned>(dtype);
  if (id < 1 || id == 16 || id > 21) fail(ErrorKind::invalid_argument, "dtype: unknown id {}", id);
  if (shape.size() > frame::kMaxDimensions) {
    fail(ErrorKind::invalid_argument, "shape: {} dimensions, at most {} allowed", shape.size(),
         frame::kMaxDimensions);
  }
  std::uint64_t elements = 1;
  const std::uint64_t most = (std::uint64_t{1} << 62) / element_size(dtype);
  bool empty = false;
  for (const std::uint64_t dim : shape) {
    empty |= dim == 0;
    if (dim > most / elements)
      fail(ErrorKind::invalid_argument, "shape: {} is too large", dims_text(shape));
    elements *= std::max<std::uint64_t>(dim, 1);
  }
  return empty ? 0 : elements * element_size(dtype);
}

void check_tensor(const TensorView& tensor) {
  const std::uint64_t expected = tensor_bytes(tensor.dtype, tensor.shape);
  if (expected != tensor.data.size()) {
    fail(ErrorKind::invalid_argument, "data: got {} bytes, but shape {} of {} needs {}",
         tensor.data.size(), dims_text(tensor.shape), dtype_name(tensor.dtype), expected);
  }
}

void check_options(const CompressOptions& options) {
  if (options.level < 0 || options.level > 3) {
    fail(ErrorKind::invalid_argument, "level: {} given, 0 to 3 allowed", int{options.level});
  }
  if ((options.coder == Coder::dhuff || options.coder == Coder::hhuff) &&
      (options.zeros == Zeros::none || options.zeros == Zeros::in_band)) {
    fail(ErrorKind::invalid_argument, "zeros: dhuff and hhuff take only auto, runs or bitmap");
  }
  check_threads(options.threads);
  simd::check_environment();
}

void check_options(const DecompressOptions& options) {
  check_threads(options.threads);
  simd::check_environment();
}

void trim_frame(Bytes& frame) {
  // Spare room is resident only where a first encoding or a huge page has touched it, which is
  // about 2 MiB at most. That matters little beside a larger frame, whose copy would.
  constexpr std::size_t kMaxCopiedBytes = std::size_t{4} << 20U;
  if (frame.size() <= kMaxCopiedBytes && 2 * frame.size() < frame.capacity()) frame.shrink_to_fit();
}

std::size_t copy_frame(ByteSpan frame, const TensorView& tensor, std::span<std::uint8_t> out,
                       const char* function) {
  if (frame.size() > out.size()) {
    fail(ErrorKind::invalid_argument,
         "{}: the frame takes {} bytes, but the buffer has {}; {} are enough for any tensor of "
         "this size (compress_bound)",
         function, frame.size(), out.size(),
         compress_bound(tensor.dtype, tensor.data.size() / element_size(tensor.dtype)));
  }
  std::copy(frame.begin(), frame.end(), out.begin());
  return frame.size();
}

}  // namespace gradwire::api
