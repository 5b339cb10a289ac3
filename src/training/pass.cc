#include "training/pass.h"

#include <algorithm>

#include "base/fail.h"
#include "training/elements.h"

namespace gradwire::training {
namespace {

std::span<std::uint8_t> part_of(Elements bucket, const Carried& carried) {
  const std::size_t width = element_size(bucket.dtype);
  const std::size_t count = carried.bytes.size() / element_size(carried.dtype);
  if ((carried.first + count) * width > bucket.bytes.size())
    fail(ErrorKind::invalid_argument, "a gradient has changed its size between micro-batches");
  return bucket.bytes.subspan(carried.first * width, count * width);
}

}  // namespace

void Pass::prepare(Elements bucket, std::span<const Carried> carried, Elements values,
                   double weight) {
  for (const Carried& mean : carried) {
    if (const bool has_overflowed = accumulating_.at(mean.tensor); has_overflowed) {
      std::ranges::fill(part_of(bucket, mean), 0);
    } else {
      add_elements(mean.bytes, mean.dtype, -1, part_of(bucket, mean), bucket.dtype);
    }
  }
  if (weight == 0) std::ranges::fill(bucket.bytes, 0);
  if (!loss_scale_ && values.dtype == bucket.dtype && weight == 1) return;
  const bool is_finite =
      scale_elements(bucket.bytes, bucket.dtype, static_cast<float>(weight),
                     static_cast<float>(loss_scale_.value_or(1)), values.bytes, values.dtype);
  if (is_finite || !loss_scale_) return;
  overflows_ = true;
  std::ranges::fill(values.bytes, 0);
}

void Pass::restore(Elements means, std::span<const Carried> carried, Elements bucket) {
  if (loss_scale_) {
    overflows_ |= !scale_elements(means.bytes, means.dtype, static_cast<float>(*loss_scale_), 1,
                                  bucket.bytes, bucket.dtype);
  } else if (means.dtype != bucket.dtype) {
    convert_elements(means.bytes, means.dtype, bucket.bytes, bucket.dtype);
  }
  for (const Carried& mean : carried)
    add_elements(mean.bytes, mean.dtype, 1, part_of(bucket, mean), bucket.dtype);
}

}  // namespace gradwire::training
