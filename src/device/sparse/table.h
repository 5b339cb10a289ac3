// The kernels' table of some tensors, and the scratch memory in which they work on it.
#pragma once

#include "device/device.h"
#include "device/sparse/launches.h"

namespace gradwire::device::sparse {

/// Hands out aligned parts of a buffer, one behind the other.
class Cursor {
 public:
  explicit Cursor(Address start) : next_(start) {}
  Address take(u64 bytes) { return std::exchange(next_, next_ + divide_up(bytes, 256) * 256); }
  Address end() const { return next_; }

 private:
  Address next_;
};

/// The host may read its findings once the stream has run the launches.
class Table {
 public:
  /// It numbers the rows' runs. No row is empty.
  Table(Device& device, std::span<const Row> rows, u32 parties);
  Table(const Table&) = delete;
  Table& operator=(const Table&) = delete;
  Table(Table&&) = delete;
  Table& operator=(Table&&) = delete;
  ~Table();

  std::span<Row> rows() const { return rows_; }
  std::span<const TensorFinding> findings() const { return findings_; }
  std::span<const u32> obstacles() const { return obstacles_; }

  /// Sets the places of a launch whose `message_bytes` and `party` are known.
  void place(Launch& launch, Cursor& scratch) const;
  /// Queues the copy of the rows, and zeros for the rest, with this party's message.
  void begin(const Launch& launch, Stream stream);
  void run(std::string_view kernel, const Launch& launch, Stream stream) const {
    device_->run(kernel, runs_, &launch, stream);
  }
  /// Until then its pinned memory is not reused, since a failed stream may yet write to it.
  void note_finished() { is_queued_ = false; }

 private:
  Device* device_;
  std::span<Row> rows_;
  std::span<TensorFinding> findings_;
  std::span<u32> obstacles_;
  u32 runs_ = 0;
  bool is_queued_ = false;
};

/// The row of a tensor that is only measured. Throws Error(limit) for 2^32 values or more.
Row row_of(Elements values, u64 count);

}  // namespace gradwire::device::sparse
