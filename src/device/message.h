// One buffer of values as one message, outside any exchange.
#pragma once

#include "device/device.h"

namespace gradwire::device {

/// The bytes that the buffer of a message needs. Throws Error(invalid_argument) for another dtype,
/// and Error(limit) from 2^32 values on.
std::size_t message_bound(DType dtype, u64 count);

/// Queues kernels on a stream. The buffers must be aligned to 8 bytes and to a value.
class MessageCoder {
 public:
  MessageCoder(Device& device, DType dtype, u64 count, Stream stream);
  MessageCoder(const MessageCoder&) = delete;
  MessageCoder& operator=(const MessageCoder&) = delete;
  MessageCoder(MessageCoder&&) = delete;
  MessageCoder& operator=(MessageCoder&&) = delete;
  ~MessageCoder();

  void encode(Address values, Address message);
  void decode(Address message, std::size_t bytes, Address values);
  /// Waits for the stream, and returns the message's bytes. Throws Error(corrupt) if decoding has
  /// found damage, or a message that is cut off or is of other values.
  std::size_t finish();

 private:
  Batch batch(Address values, Address message, std::size_t bytes);

  Device* device_;
  DType dtype_;
  u64 count_;
  Stream stream_;
  std::size_t bound_;
  std::span<Finding> finding_;
  bool is_queued_ = false;
};

}  // namespace gradwire::device
