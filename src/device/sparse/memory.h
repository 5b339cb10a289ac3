// The device memory of one lossy state. All work on it is ordered by one stream.
#pragma once

#include <memory>
#include <optional>

#include "device/sparse/table.h"
#include "feedback/device_memory.h"

namespace gradwire::device::sparse {

/// Spikes in a few tensors are common. Their copies fit into this, and so cost no repeat.
inline constexpr std::size_t kReserveBytes = std::size_t{24} << 20U;

/// A loop changes many small arrays in each step, so blends wait until one launch can take all.
class Memory final : public feedback::DeviceMemory {
 public:
  /// The streams must outlive it. No transfer may block `apart`, on which arrays are created.
  Memory(Device& device, Stream stream, std::size_t reserve_bytes = kReserveBytes,
         std::optional<Stream> apart = {})
      : device_(&device), stream_(stream), apart_(apart), reserve_(device, reserve_bytes, stream) {}
  Memory(const Memory&) = delete;
  Memory(Memory&&) = delete;
  Memory& operator=(const Memory&) = delete;
  Memory& operator=(Memory&&) = delete;
  /// No array is left then, so the waiting blends are dropped.
  ~Memory() override;

  Address allocate(std::size_t count) override;
  void free(Address floats) noexcept override;
  void blend(const Blend& blend) override;
  Address create(std::size_t count, std::span<const float> values) override;
  void download(std::span<float> values, Address from) override;
  double squared_norm(Address floats, std::size_t count) override;
  /// It takes the results of `row_of`, and waits.
  std::vector<double> squared_norms(std::span<const Row> rows);

  Device& device() const { return *device_; }
  Stream stream() const { return stream_; }
  /// Queues the waiting blends. Call it before other kernels use the arrays.
  void flush();
  /// Runs work on another stream, for arrays that nothing is queued for on the usual one.
  void on(Stream stream, const std::function<void()>& work);
  /// Changes to the stream `apart`, or back. Arrays can then be read although the usual one waits
  /// for a peer that will not come.
  void swap_streams();

  /// The buckets of a pass share the reserve. It is empty again once all have left it.
  Reserve enter_reserve();
  void leave_reserve();

 private:
  Device* device_;
  Stream stream_;
  std::optional<Stream> apart_;
  std::recursive_mutex mutex_;
  BlendLaunch waiting_{};
  u32 waiting_runs_ = 0;
  std::vector<Address> unused_;  ///< They are freed behind the waiting blends.
  DeviceBuffer reserve_;
  std::size_t in_reserve_ = 0;
};

}  // namespace gradwire::device::sparse
