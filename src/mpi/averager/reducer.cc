#include "mpi/averager/reducer.h"

#include <algorithm>
#include <array>

#include "lossy/codec/elements.h"

namespace gradwire::mpi {
namespace {

/// Converts floats of any width. Values pass through f32, as in PyTorch's casts to 16 bits.
void convert(ByteSpan from, DType from_dtype, std::span<std::uint8_t> to, DType to_dtype) {
  const std::size_t from_width = element_size(from_dtype);
  const std::size_t to_width = element_size(to_dtype);
  const std::size_t count = from.size() / from_width;
  std::array<float, 2048> scratch{};
  for (std::size_t at = 0; at < count; at += scratch.size()) {
    const std::span block(scratch.data(), std::min(scratch.size(), count - at));
    const ByteSpan source = from.subspan(at * from_width, block.size() * from_width);
    const auto target = to.subspan(at * to_width, block.size() * to_width);
    if (from_dtype == DType::f64) {
      for (std::size_t i = 0; i < block.size(); ++i)
        block[i] = static_cast<float>(load<double>(&source[i * from_width]));
    } else {
      lossy::to_floats(source, from_dtype, block);
    }
    if (to_dtype == DType::f64) {
      for (std::size_t i = 0; i < block.size(); ++i) store<double>(&target[i * to_width], block[i]);
    } else {
      lossy::from_floats(block, to_dtype, target);
    }
  }
}

}  // namespace

Call Reducer::begin(std::size_t index, std::span<std::uint8_t> buffer,
                    std::span<const std::uint8_t> is_used) {
  const Bucket& bucket = layout_->buckets()[index];
  const std::span<std::uint8_t> data = bucket.part_of(buffer);
  if (lossy_ && lossy_->takes(index)) return lossy_->begin_bucket(index, buffer, is_used);
  const DType dtype = sent_dtype(bucket);
  if (dtype == bucket.dtype) return lossless_call(bucket, dtype, data.data());
  rounded_.resize(bucket.bytes / element_size(bucket.dtype) * element_size(dtype));
  convert(data, bucket.dtype, rounded_, dtype);
  return lossless_call(bucket, dtype, rounded_.data());
}

void Reducer::end(std::size_t index, std::span<std::uint8_t> buffer) const {
  const Bucket& bucket = layout_->buckets()[index];
  if (lossy_ && lossy_->takes(index)) {
    lossy_->end_bucket(index, buffer);
  } else if (const DType dtype = sent_dtype(bucket); dtype != bucket.dtype) {
    convert(rounded_, dtype, bucket.part_of(buffer), bucket.dtype);
  }
}

Call Reducer::lossless_call(const Bucket& bucket, DType dtype, void* data) const {
  Options options{.compress = spec_->compress, .mean = true, .order = SumOrder::node};
  for (const std::size_t p : bucket.parameters)
    options.tensors.push_back({.shape = layout_->parameters()[p].shape});
  const Arguments arguments{
      .sendbuf = MPI_IN_PLACE,
      .recvbuf = data,
      .count = static_cast<MPI_Count>(bucket.bytes / element_size(bucket.dtype)),
      .op = MPI_SUM,
      .options = options,
  };
  return make_call(arguments, dtype);
}

DType Reducer::sent_dtype(const Bucket& bucket) const {
  const DType cast = spec_->cast.value_or(bucket.dtype);
  return element_size(cast) < element_size(bucket.dtype) ? cast : bucket.dtype;
}

}  // namespace gradwire::mpi
