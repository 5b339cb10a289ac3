#include "base/fail.h"
#include "device/communicator.h"
#include "device/message.h"

namespace gradwire::cuda {
namespace {

device::Device& gpu_with(const void* values, const void* message, CUstream_st* stream) {
  const int ordinal = device::gpu_of(device::address_of(values));
  if (device::gpu_of(device::address_of(message)) != ordinal)
    fail(ErrorKind::invalid_argument, "the values and the message are on different GPUs");
  return device::open_gpu(ordinal, stream);
}

}  // namespace

std::size_t max_message_bytes(DType dtype, std::size_t count) {
  return device::message_bound(dtype, count);
}

std::size_t encode(const void* values, std::size_t count, DType dtype, void* message,
                   CUstream_st* stream) {
  if (count == 0) return 0;
  device::MessageCoder coder(gpu_with(values, message, stream), dtype, count, stream);
  coder.encode(device::address_of(values), device::address_of(message));
  return coder.finish();
}

void decode(const void* message, std::size_t bytes, void* values, std::size_t count, DType dtype,
            CUstream_st* stream) {
  if (count == 0 && bytes == 0) return;
  if (count == 0) fail(ErrorKind::corrupt, "decode: the message of no values has no bytes");
  device::MessageCoder coder(gpu_with(values, message, stream), dtype, count, stream);
  coder.decode(device::address_of(message), bytes, device::address_of(values));
  coder.finish();
}

namespace detail {

bool run(Handle handle, const std::optional<Call>& call) {
  return device::Communicator::of(handle).run(call);
}

void begin_overlap(Handle handle) { device::Communicator::of(handle).begin_overlap(); }

void end_overlap(Handle handle, bool completes) {
  // After an exception the communicator may be aborted, so NCCL is not asked about it.
  if (const auto& entry = device::Communicator::entry_of(handle.communicator))
    entry->end_overlap(completes);
}

Stats stats(Handle handle) { return device::Communicator::of(handle).stats(); }

void release(void* communicator) {
  if (const auto entry = std::move(device::Communicator::entry_of(communicator))) entry->release();
}

}  // namespace detail
}  // namespace gradwire::cuda
