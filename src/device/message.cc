#include "device/message.h"

#include <limits>

#include "base/fail.h"

namespace gradwire::device {
namespace {

/// The counters of one message lie at the end of its buffer, so that encoding needs no other.
constexpr std::size_t kCounterBytes = offsetof(Counters, messages) + sizeof(u64);

}  // namespace

std::size_t message_bound(DType dtype, u64 count) {
  if (!is_coded(dtype))
    fail(ErrorKind::invalid_argument, "the GPU codes bf16, f16 and f32, not {}", dtype_name(dtype));
  if (count > std::numeric_limits<u32>::max())
    fail(ErrorKind::limit, "a message holds fewer than 2^32 values, not {}; code parts", count);
  return 8 * most_words(static_cast<u32>(divide_up(count, kTile)), dtype) + kCounterBytes;
}

MessageCoder::MessageCoder(Device& device, DType dtype, u64 count, Stream stream)
    : device_(&device),
      dtype_(dtype),
      count_(count),
      stream_(stream),
      bound_(message_bound(dtype, count)),
      finding_(device.take_pinned<Finding>(1)) {}

MessageCoder::~MessageCoder() {
  if (!is_queued_) device_->give_back(finding_);
}

Batch MessageCoder::batch(Address values, Address message, std::size_t bytes) {
  if (message % 8 != 0 || values % element_size(dtype_) != 0)
    fail(ErrorKind::invalid_argument, "a message must be aligned to 8 bytes, and values to theirs");
  is_queued_ = true;
  return {
      .values = values,
      .pieces = {.stride = 0, .count = static_cast<u32>(count_), .interleave = 1},
      .slots = {.first = message, .words = static_cast<u32>(bytes / 8), .count = 1, .own = 1},
      .findings = address_of(finding_.data()),
      .serial = 0,
      .dtype = static_cast<u32>(dtype_),
      .lacks = 0,
  };
}

void MessageCoder::encode(Address values, Address message) {
  EncodeLaunch launch{};
  launch.batch = batch(values, message, bound_);
  launch.counters = message + bound_ - kCounterBytes;
  launch.capacities[0] = launch.batch.slots.words;
  device_->clear(launch.counters, kCounterBytes, stream_);
  device_->launch(launch, stream_);
}

void MessageCoder::decode(Address message, std::size_t bytes, Address values) {
  if (bytes < sizeof(Header))
    fail(ErrorKind::corrupt, "decode: {} bytes are fewer than a message's header", bytes);
  device_->launch(DecodeLaunch{batch(values, message, smaller(bytes, bound_))}, stream_);
}

std::size_t MessageCoder::finish() {
  device_->wait(stream_);
  is_queued_ = false;
  const Finding found = std::exchange(finding_[0], {});
  if (found.words == 0 || found.is_cut != 0) {
    fail(ErrorKind::corrupt, "decode: these bytes are not a whole message of {} values in {}",
         count_, dtype_name(dtype_));
  }
  if (found.is_damaged != 0) fail(ErrorKind::corrupt, "decode: the message is damaged");
  return std::size_t{8} * found.words;
}

}  // namespace gradwire::device
