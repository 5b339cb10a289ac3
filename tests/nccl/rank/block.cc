#include "block.h"

#include <algorithm>

namespace nccl_on_cpu {

bool Block::advance() {
  if (slices.empty()) return false;
  if (!has_begun) {
    has_begun = true;
    if (in) in->begin_receiving();
    if (out) out->begin_sending();
  }
  const Slice slice = slices.front();
  Connection* const receiver = slice.receives && in ? &*in : nullptr;
  Connection* const sender = slice.sends && out ? &*out : nullptr;
  std::byte* const own = slice.data.data();
  const std::size_t size = slice.data.size();

  const std::byte* source = own;
  if (receiver != nullptr) {
    source = receiver->try_receive(size);
    if (source == nullptr) return false;
  }
  std::byte* slot = nullptr;
  if (sender != nullptr) {
    slot = sender->try_reserve(size);
    if (slot == nullptr) return false;
  }

  std::byte* const result = slice.stores ? own : slot;
  if (slice.adds) {
    type->add(result, own, source, size);
  } else {
    std::copy_n(source, size, result);
  }
  if (sender != nullptr) {
    if (slice.stores) std::copy_n(own, size, slot);
    sender->send(size);
  }
  if (receiver != nullptr) receiver->release();
  slices.pop_front();
  return true;
}

}  // namespace nccl_on_cpu
