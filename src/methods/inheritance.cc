#include "methods/inheritance.h"

#include <algorithm>
#include <numeric>

#include "base/fail.h"

namespace gradwire::lossy {
namespace {

std::uint64_t product_of(const Shard::Shape& sizes) {
  return std::accumulate(sizes.begin(), sizes.end(), std::uint64_t{1}, std::multiplies());
}

}  // namespace

Shard Shard::whole(const Shape& shape, unsigned replica, unsigned replicas) {
  return {
      .replica = replica,
      .replicas = replicas,
      .padded = shape,
      .offsets = Shape(shape.size()),
      .sizes = shape,
  };
}

Shard Shard::rows(std::uint64_t first, std::uint64_t count) const {
  Shard slice = *this;
  slice.padded.at(0) = count;
  slice.offsets.at(0) += first;
  slice.sizes.at(0) = std::min(count, sizes.at(0) - std::min(sizes.at(0), first));
  return slice;
}

bool Shard::is_empty() const { return product_of(sizes) == 0; }

Inheritance::Inheritance(Shard source, Shard target, LossyArray kind)
    : source_(std::move(source)), target_(std::move(target)) {
  if (source_.is_empty() || target_.is_empty()) return;
  const std::size_t axes = target_.sizes.size();
  for (const Shard* shard : {&source_, &target_}) {
    if (shard->replicas == 0 || shard->offsets.size() != axes || shard->sizes.size() != axes ||
        !std::ranges::equal(shard->sizes, shard->padded, std::less_equal()))
      fail(ErrorKind::invalid_argument, "a saved shard does not fit its tensor");
  }
  // All replicas have the same momentum of the means, so one of them is enough.
  if (kind == LossyArray::mean_momentum ? source_.replica != target_.replica % source_.replicas
                                        : source_.replica % target_.replicas != target_.replica)
    return;
  for (std::size_t axis = 0; axis < axes; ++axis) {
    const auto end = [axis](const Shard& shard) { return shard.offsets[axis] + shard.sizes[axis]; };
    const auto first =
        offsets_.emplace_back(std::max(source_.offsets[axis], target_.offsets[axis]));
    sizes_.push_back(std::max(first, std::min(end(source_), end(target_))) - first);
  }
  size_ = product_of(sizes_);
}

void Inheritance::for_runs(
    const Shard& shard, std::size_t array_size, std::size_t part_size,
    const std::function<void(std::size_t, std::size_t, std::size_t)>& visit) const {
  if (part_size != size_ || (size_ > 0 && array_size != product_of(shard.padded))) {
    fail(ErrorKind::invalid_argument, "a state of {} elements is given for a shard of shape ({})",
         array_size, joined(shard.padded, ", "));
  }
  const std::size_t length = sizes_.empty() ? 1 : sizes_.back();
  for (std::size_t first = 0; first < size_; first += length) {
    std::size_t start = 0;
    for (std::size_t axis = sizes_.size(), rest = first, stride = 1; axis-- > 0;) {
      start += (offsets_[axis] - shard.offsets[axis] + rest % sizes_[axis]) * stride;
      rest /= sizes_[axis];
      stride *= shard.padded[axis];
    }
    visit(start, first, length);
  }
}

void Inheritance::cut(std::span<const float> array, std::span<float> part) const {
  for_runs(source_, array.size(), part.size(), [&](auto start, auto first, auto length) {
    std::ranges::copy(array.subspan(start, length), &part[first]);
  });
}

template <typename Sum>
void Inheritance::add(std::span<const float> part, std::span<Sum> array) const {
  for_runs(target_, array.size(), part.size(), [&](auto start, auto first, auto length) {
    for (std::size_t i = 0; i < length; ++i) array[start + i] += Sum{part[first + i]};
  });
}

void Heir::take_shared(const TensorCoder& old) {
  coder_->copy_state(old);
  for (const LossyArray kind :
       {LossyArray::residual, LossyArray::momentum, LossyArray::mean_residual})
    if (!coder_->state_array(kind).empty())
      coder_->writable_state_array(kind) = feedback::StateArray();
  has_shared_ = true;
}

void Heir::take(std::span<const Ancestor> old) {
  for (const auto& [coder, source] : old) {
    const bool is_alike = source.padded == shard_.padded && source.offsets == shard_.offsets;
    if (!has_shared_ && is_alike && source.replica == shard_.replica % source.replicas)
      take_shared(*coder);
  }
  for (const LossyArray kind : kAllArrays) {
    if (has_shared_ && kind == LossyArray::mean_momentum) continue;
    std::vector<double> sums;
    for (const auto& [coder, source] : old) {
      const Inheritance inheritance(source, shard_, kind);
      if (inheritance.size() == 0 || coder->array(kind).empty()) continue;
      std::vector<float> part(inheritance.size());
      inheritance.cut(coder->array(kind), part);
      if (old.size() == 1) {
        take(source, kind, part);
        continue;
      }
      const std::span<const float> own = coder_->writable_array(kind);
      if (sums.empty()) sums.assign(own.begin(), own.end());
      inheritance.add(part, std::span(sums));
    }
    if (sums.empty()) continue;
    std::ranges::transform(sums, coder_->writable_array(kind).begin(),
                           [](double sum) { return static_cast<float>(sum); });
  }
}

void Heir::take(const Shard& source, LossyArray kind, std::span<const float> part) {
  Inheritance(source, shard_, kind).add(part, coder_->writable_array(kind));
}

void Heir::finish(LossyArray kind) {
  // The other arrays belong to the mean.
  if (std::ranges::count(kOwnArrays, kind) == 0 || coder_->state_array(kind).empty()) return;
  coder_->writable_state_array(kind).scale(static_cast<float>(shard_.replicas) /
                                           static_cast<float>(old_replicas_));
}

void Heir::finish() {
  for (const LossyArray kind : kOwnArrays) finish(kind);
}

std::string afresh_warning(std::string_view saved_spec, std::string_view spec) {
  const auto first_line = [](std::string_view text) { return text.substr(0, text.find('\n')); };
  const std::string origin = first_line(saved_spec) == first_line(spec)
                                 ? "from other rules, from the other of DDP and FSDP2, or from a "
                                   "job that compressed nothing"
                                 : formatted("of '{}'", first_line(saved_spec));
  return formatted("the checkpoint is {}; '{}' starts afresh, without residuals", origin,
                   first_line(spec));
}

}  // namespace gradwire::lossy
