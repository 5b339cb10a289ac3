#include "device/device.h"

#include <algorithm>
#include <bit>
#include <cstring>
#include <string>

namespace gradwire::device {
namespace {

std::string kernel_name(const char* job, const Batch& batch) {
  return job + std::string(dtype_name(static_cast<DType>(batch.dtype)));
}

std::size_t size_class(std::size_t bytes) {
  return std::bit_width(std::max<std::size_t>(bytes, 8) - 1);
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

void* Device::take_pinned_bytes(std::size_t bytes) {
  constexpr std::size_t kLeastBlock = 32768;
  const std::scoped_lock lock(mutex_);
  std::vector<void*>& unused = free_pinned_[size_class(bytes)];
  if (unused.empty()) {
    const std::size_t each = std::size_t{1} << size_class(bytes);
    const std::size_t total = std::max(each, kLeastBlock);
    auto* const block = static_cast<u8*>(allocate_pinned(total));
    for (std::size_t at = 0; at < total; at += each) unused.push_back(block + at);
  }
  void* const taken = std::memset(unused.back(), 0, bytes);
  unused.pop_back();
  return taken;
}

void Device::give_back(void* pinned, std::size_t bytes) {
  const std::scoped_lock lock(mutex_);
  if (pinned != nullptr) free_pinned_[size_class(bytes)].push_back(pinned);
}

}  // namespace gradwire::device
