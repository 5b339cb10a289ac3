#include "mpi/averager/reducer.h"

#include <algorithm>

#include "mpi/collectives/lossy_allreduce.h"
#include "training/elements.h"

namespace gradwire::mpi {

void Reducer::connect(const Communicator& communicator) {
  for (const training::host::Bucket& bucket : layout_->buckets()) {
    const Options options = lossless_options(bucket);
    plans_.emplace_back(communicator, static_cast<std::uint32_t>(plans_.size()), sent_dtype(bucket),
                        options.tensors, options);
  }
}

const LossyBucket* Reducer::any_lossy_bucket() const {
  for (std::size_t index = 0; index < plans_.size(); ++index)
    if (is_lossy(index)) return &lossy()->bucket(index);
  return nullptr;
}

Coding Reducer::coding() const {
  if (spec_->is_auto()) return Coding::if_it_pays;
  return spec_->is_lossy || spec_->compress.coder != Coder::stored ? Coding::always : Coding::never;
}

std::size_t Reducer::copied_bytes(std::size_t index) const {
  const training::host::Bucket& bucket = layout_->buckets()[index];
  if (is_lossy(index)) return bucket.dtype == DType::f16 ? 2 * bucket.bytes : 0;
  return bucket.dtype == DType::f16 || sent_dtype(bucket) != bucket.dtype ? plans_[index].bytes()
                                                                          : 0;
}

std::unique_ptr<Collective> Reducer::start(Context& context, std::size_t index,
                                           std::span<std::uint8_t> buffer,
                                           std::span<const std::uint8_t> is_used,
                                           const training::host::Weighting& weighting, bool codes) {
  if (is_lossy(index)) {
    const std::span<std::uint8_t> values = lossy()->begin_bucket(index, buffer, is_used, weighting);
    return start_lossy(context, lossy()->bucket(index), values, {});
  }
  const training::host::Bucket& bucket = layout_->buckets()[index];
  const std::span<std::uint8_t> data = bucket.part_of(buffer);
  HalfOverflows::Terms terms{.values = data, .dtype = bucket.dtype, .copy = {}};
  if (bucket.dtype == DType::f16) {  // Its weighted values may already overflow.
    if (weighting.factor == 0) std::ranges::fill(data, 0);
    terms = HalfOverflows::Terms::copy_of(context, data, weighting.factor);
  }
  training::weigh_elements(weighting.factor, bucket.dtype, data);
  const DType dtype = sent_dtype(bucket);
  std::shared_ptr<Buffer> cast;
  std::span<std::uint8_t> sent = data;
  if (dtype != bucket.dtype) {
    cast = context.scratch->take(plans_[index].bytes());
    sent = {cast->data(), plans_[index].bytes()};
    training::convert_elements(data, bucket.dtype, sent, dtype);
  }
  std::unique_ptr<Sequence> mean = plans_[index].start(
      context, Buffers::in_place(sent),
      codes ? std::optional(effective_options(spec_->compress)) : std::nullopt, terms);
  if (cast)
    mean->then(
        [=, to = bucket.dtype, kept = cast] { training::convert_elements(sent, dtype, data, to); });
  return mean;
}

void Reducer::end(std::size_t index, std::span<std::uint8_t> buffer, double factor) const {
  const training::host::Bucket& bucket = layout_->buckets()[index];
  is_lossy(index) ? lossy()->end_bucket(index, buffer, factor)
                  : training::weigh_elements(factor, bucket.dtype, bucket.part_of(buffer));
}

Options Reducer::lossless_options(const training::host::Bucket& bucket) const {
  Options options{.compress = spec_->compress, .mean = true};
  for (const std::size_t p : bucket.parameters)
    options.tensors.push_back({.shape = layout_->parameters()[p].shape});
  return options;
}

DType Reducer::sent_dtype(const training::host::Bucket& bucket) const {
  const DType cast = spec_->cast.value_or(bucket.dtype);
  return element_size(cast) < element_size(bucket.dtype) ? cast : bucket.dtype;
}

}  // namespace gradwire::mpi
