#include "training/host/layout.h"

#include <algorithm>
#include <numeric>
#include <set>

#include "base/fail.h"
#include "exchange/exact/settings.h"
#include "training/host/host_memory.h"

namespace gradwire::training::host {
namespace {

// Nothing overlaps with the bucket of the model's first layers, which is sent last. So that one is
// small, and the others grow.
constexpr std::size_t kFirstBucketBytes = std::size_t{2} << 20U;
constexpr std::size_t kBucketGrowth = 3;
constexpr std::size_t kLargestBucketBytes = std::size_t{32} << 20U;
/// A very large model gets larger buckets, so that few are under way at once.
constexpr std::size_t kMostLargeBuckets = 32;
/// A tensor with this share of the model starts a bucket, so that it does not wait for the layers
/// before it, whose gradients come later. Smaller ones are not worth a further bucket's latency.
constexpr std::size_t kLeadingShare = 5;

}  // namespace

Layout::Layout(std::vector<ParameterInfo> parameters)
    : parameters_(std::move(parameters)), places_(parameters_.size()) {
  measure();
  const std::size_t total = std::transform_reduce(places_.begin(), places_.end(), std::size_t{0},
                                                  std::plus(), std::mem_fn(&Place::bytes));
  if (total == 0) fail(ErrorKind::invalid_argument, "parameters: none has an element to train");
  // Wider dtypes come first, so that all values are aligned without gaps.
  for (const DType dtype : {DType::f64, DType::f32, DType::bf16, DType::f16}) place(dtype, total);
  std::ranges::sort(buckets_, {}, [](const Bucket& bucket) { return bucket.parameters.front(); });
  for (std::size_t b = 0; b < buckets_.size(); ++b)
    for (const std::size_t parameter : buckets_[b].parameters) places_[parameter].bucket = b;
}

void Layout::measure() {
  std::set<std::string_view> names;
  for (std::size_t p = 0; p < parameters_.size(); ++p) {
    const auto& [name, shape, dtype, is_trained] = parameters_[p];
    if (!is_trained) continue;
    if (!names.insert(name).second)
      fail(ErrorKind::invalid_argument, "parameters: the name '{}' is given twice", name);
    if (!is_float(dtype)) {
      fail(ErrorKind::invalid_argument,
           "parameters: '{}' has the dtype {}, but gradients must be f32, bf16, f16 or f64", name,
           dtype_name(dtype));
    }
    places_[p].bytes = exchange::count_elements({{.shape = shape}}) * element_size(dtype);
  }
}

void Layout::place(DType dtype, std::size_t total) {
  const std::size_t largest_bucket = std::max(kLargestBucketBytes, total / kMostLargeBuckets);
  const std::size_t least_leading = std::max(kFirstBucketBytes, total / kLeadingShare);
  std::size_t target = kFirstBucketBytes;
  bool is_open = false;
  for (std::size_t p = 0; p < parameters_.size(); ++p) {
    if (!parameters_[p].is_trained || parameters_[p].dtype != dtype) continue;
    if (!is_open || places_[p].bytes >= least_leading)
      buckets_.push_back({.dtype = dtype, .parameters = {}, .offset = bytes_});
    Bucket& bucket = buckets_.back();
    bucket.parameters.push_back(p);
    bucket.bytes += places_[p].bytes;
    places_[p].offset = bytes_;
    bytes_ += places_[p].bytes;
    is_open = bucket.bytes < target;
    if (!is_open) target = std::min(kBucketGrowth * target, largest_bucket);
  }
}

void Layout::check_trained(std::size_t parameter) const {
  if (parameter >= parameters_.size()) {
    fail(ErrorKind::invalid_argument, "parameter: {} given, but there are only {}", parameter,
         parameters_.size());
  }
  if (!parameters_[parameter].is_trained)
    fail(ErrorKind::invalid_argument, "parameter: '{}' is not trained",
         parameters_[parameter].name);
}

void Layout::check_buffer(const char* name, std::span<const std::uint8_t> buffer) const {
  if (const std::size_t given = buffer.data() != nullptr ? buffer.size() : 0; given != bytes_) {
    fail(ErrorKind::invalid_argument, "{}: {} bytes given, but the parameters have {}", name, given,
         bytes_);
  }
  check_on_host(name, buffer.data());
}

std::string Layout::describe() const {
  std::string lines;
  for (const auto& [name, shape, dtype, is_trained] : parameters_) {
    lines += formatted("{} of shape ({}) in {}{}\n", name, joined(shape, ", "), dtype_name(dtype),
                       is_trained ? "" : ", not trained");
  }
  return lines + "no further tensor";
}

}  // namespace gradwire::training::host
