#include "mpi/averager/reducer.h"

#include <algorithm>

#include "mpi/averager/elements.h"

namespace gradwire::mpi {

Call Reducer::begin(std::size_t index, std::span<std::uint8_t> buffer,
                    std::span<const std::uint8_t> is_used, const Weighting& weighting) {
  if (is_lossy(index)) return lossy_->begin_bucket(index, buffer, is_used, weighting);
  const Bucket& bucket = layout_->buckets()[index];
  const std::span<std::uint8_t> data = bucket.part_of(buffer);
  const DType dtype = sent_dtype(bucket);
  if (bucket.dtype == DType::f16) {
    if (weighting.factor == 0) std::ranges::fill(data, 0);
    copy_.assign(data.begin(), data.end());
  }
  weigh_elements(weighting.factor, bucket.dtype, data);
  if (dtype == bucket.dtype) return lossless_call(bucket, dtype, data.data());
  copy_.resize(bucket.bytes / element_size(bucket.dtype) * element_size(dtype));
  convert_elements(data, bucket.dtype, copy_, dtype);
  return lossless_call(bucket, dtype, copy_.data());
}

std::span<std::uint8_t> Reducer::sent_values(const Bucket& bucket, std::span<std::uint8_t> buffer) {
  return sent_dtype(bucket) == bucket.dtype ? bucket.part_of(buffer) : copy_;
}

bool Reducer::needs_repair(std::size_t index, std::span<std::uint8_t> buffer) {
  const Bucket& bucket = layout_->buckets()[index];
  return !is_lossy(index) && sent_dtype(bucket) == DType::f16 &&
         HalfOverflows::are_in(sent_values(bucket, buffer));
}

Call Reducer::begin_repair(std::size_t index, std::span<std::uint8_t> buffer,
                           const Weighting& weighting) {
  const Bucket& bucket = layout_->buckets()[index];
  const ByteSpan data = bucket.part_of(buffer);
  if (bucket.dtype == DType::f16)
    return overflows_.begin(data, copy_, DType::f16, weighting.factor);
  return overflows_.begin(copy_, data, bucket.dtype, 1);
}

void Reducer::end_repair(std::size_t index, std::span<std::uint8_t> buffer) {
  overflows_.end(sent_values(layout_->buckets()[index], buffer));
}

void Reducer::end(std::size_t index, std::span<std::uint8_t> buffer, double factor) const {
  if (is_lossy(index)) {
    lossy_->end_bucket(index, buffer, factor);
    return;
  }
  const Bucket& bucket = layout_->buckets()[index];
  if (const DType dtype = sent_dtype(bucket); dtype != bucket.dtype)
    convert_elements(copy_, dtype, bucket.part_of(buffer), bucket.dtype);
  weigh_elements(factor, bucket.dtype, bucket.part_of(buffer));
}

Call Reducer::lossless_call(const Bucket& bucket, DType dtype, void* data) const {
  Options options{.compress = spec_->compress, .mean = true};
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
