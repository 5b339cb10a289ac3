#include "device/device.h"

#include <algorithm>
#include <bit>
#include <string>

namespace gradwire::device {
namespace {

std::string kernel_name(const char* job, const Batch& batch) {
  return job + std::string(dtype_name(static_cast<DType>(batch.dtype)));
}

std::size_t size_class(std::size_t count) {
  return std::bit_width(std::max<std::size_t>(count, 1) - 1);
}

}  // namespace

void Device::launch(const EncodeLaunch& arguments, Stream stream) {
  const Batch& batch = arguments.batch;
  run(kernel_name("encode_", batch), batch.pieces.tiles() * batch.slots.count, &arguments, stream);
}

void Device::launch(const DecodeLaunch& arguments, Stream stream) {
  const Batch& batch = arguments.batch;
  run(kernel_name("decode_", batch), batch.pieces.tiles() * batch.slots.count, &arguments, stream);
}

void Device::launch(const AddLaunch& arguments, Stream stream) {
  run(kernel_name("add_", arguments.batch), arguments.batch.pieces.tiles(), &arguments, stream);
}

std::span<Finding> Device::take_findings(std::size_t count) {
  constexpr std::size_t kLeastBlock = 4096;
  const std::scoped_lock lock(mutex_);
  const std::size_t logarithm = size_class(count);
  free_findings_.resize(std::max(free_findings_.size(), logarithm + 1));
  std::vector<Finding*>& unused = free_findings_[logarithm];
  if (unused.empty()) {
    const std::size_t each = std::size_t{1} << logarithm;
    const std::size_t total = std::max(each, kLeastBlock);
    auto* const block = static_cast<Finding*>(allocate_pinned(total * sizeof(Finding)));
    for (std::size_t at = 0; at < total; at += each) unused.push_back(block + at);
  }
  const std::span findings(unused.back(), count);
  unused.pop_back();
  std::ranges::fill(findings, Finding{});
  return findings;
}

void Device::give_back(std::span<Finding> findings) {
  const std::scoped_lock lock(mutex_);
  free_findings_[size_class(findings.size())].push_back(findings.data());
}

}  // namespace gradwire::device
