#pragma once

#include <cstddef>
#include <cstdint>
#include <vector>

#include "cuda/runtime/bytes.h"
#include "layout.h"

namespace cuda_on_cpu {

/// In NCCL's order.
enum class Protocol { ll, ll128, simple };

/// The device's end of a connection: a circular buffer that NCCL's proxy thread drains or fills, or
/// that is shared with another GPU of the host. The proxy sends each slice as one message. Under
/// Simple, counters tell when a slice is complete. Under LL and LL128 it is cut into lines, each
/// with flags that are polled in place.
class Connection {
 public:
  struct Shape {
    Protocol protocol;
    std::size_t buffer_bytes;
    std::uint64_t steps_per_slice = 1;
    std::uint64_t slices_per_chunk = 1;
  };

  static constexpr std::uint64_t kSlots = 8;

  /// `info` is an ncclConnInfo.
  Connection(const Layout& layout, Address info, const Shape& shape);

  bool operator==(const Connection& other) const { return info_ == other.info_; }
  Protocol protocol() const { return shape_.protocol; }

  /// Skips to the next whole chunk, as the proxy does before each operation.
  void begin_sending();
  void begin_receiving();

  /// Where to put the next slice, or null while all slots are in use.
  std::byte* try_reserve(std::size_t size);
  void send(std::size_t size);

  /// The next slice, or null until it has arrived. It is valid until `release`.
  const std::byte* try_receive(std::size_t size);
  void release();

 private:
  std::uint64_t& step() const;
  std::atomic_ref<std::uint64_t> head() const;
  std::atomic_ref<std::uint64_t> tail() const;
  bool has_proxy() const;
  Address slot_description() const;
  Address slot() const;
  std::size_t line_count(std::size_t size) const;
  std::size_t line_bytes() const;
  std::size_t line_payload() const;
  void write_line(Address line, const std::byte* payload) const;
  bool read_line(Address line, std::byte* payload) const;

  const Layout* layout_;
  Address info_;
  Shape shape_;
  std::vector<std::byte> payload_;  // The current slice without its flags.
  std::vector<std::size_t> missing_lines_;
  bool is_polling_ = false;
};

}  // namespace cuda_on_cpu
