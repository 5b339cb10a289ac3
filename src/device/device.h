// What the host asks of a device. A GPU implements it, and so do the tests' fibers.
#pragma once

#include <array>
#include <mutex>
#include <span>
#include <string_view>
#include <vector>

#include "device/codec/launches.h"
#include "gradwire/dtype.h"

namespace gradwire::device {

/// A cudaStream_t. All work on one runs in order, behind the host.
using Stream = void*;

inline Address address_of(const void* pointer) { return reinterpret_cast<std::uintptr_t>(pointer); }

inline void* pointer_to(Address address) {
  return reinterpret_cast<void*>(address);  // NOLINT(performance-no-int-to-ptr)
}

/// Tells whether the kernels take values of this type.
inline bool is_coded(DType dtype) {
  return dtype == DType::bf16 || dtype == DType::f16 || dtype == DType::f32;
}

/// The words that a message of so many tiles may take.
inline u64 most_words(u32 tiles, DType dtype) {
  const u32 narrow = dtype == DType::f16 ? 3 : 0;
  return most_words(tiles, dtype == DType::f32 ? 16 : narrow);
}

/// Any thread may call it. Failures throw Error.
class Device {
 public:
  Device() = default;
  Device(const Device&) = delete;
  Device& operator=(const Device&) = delete;
  Device(Device&&) = delete;
  Device& operator=(Device&&) = delete;
  virtual ~Device() = default;

  void launch(const EncodeLaunch& arguments, Stream stream);
  void launch(const DecodeLaunch& arguments, Stream stream);
  void launch(const AddLaunch& arguments, Stream stream);

  /// Returns zeros in pinned memory. They may be given back once no kernel is left to write them.
  template <class T>
  std::span<T> take_pinned(std::size_t count) {
    return {static_cast<T*>(take_pinned_bytes(count * sizeof(T))), count};
  }
  template <class T>
  void give_back(std::span<T> pinned) {
    give_back(pinned.data(), pinned.size_bytes());
  }

  /// `kernel` is a name in GRADWIRE_EACH_KERNEL.
  virtual void run(std::string_view kernel, u32 blocks, const void* arguments, Stream stream) = 0;

  virtual Address allocate(std::size_t bytes, Stream stream) = 0;
  virtual void free(Address memory, Stream stream) noexcept = 0;
  /// Either side may be the host's memory, which is then valid until `wait` has returned.
  virtual void copy(Address to, Address from, std::size_t bytes, Stream stream) = 0;
  virtual void fill(Address memory, u8 byte, std::size_t bytes, Stream stream) = 0;
  void clear(Address memory, std::size_t bytes, Stream stream) { fill(memory, 0, bytes, stream); }
  virtual bool is_idle(Stream stream) = 0;
  virtual void wait(Stream stream) = 0;
  /// Tells whether the stream is recording a CUDA graph.
  virtual bool is_capturing(Stream stream) = 0;

 protected:
  /// It stays as long as the device, since freeing it would wait for all streams.
  virtual void* allocate_pinned(std::size_t bytes) = 0;

 private:
  void* take_pinned_bytes(std::size_t bytes);
  void give_back(void* pinned, std::size_t bytes);

  std::mutex mutex_;
  std::array<std::vector<void*>, 64> free_pinned_;  // by the logarithm of their size
};

/// Device memory for use on one stream.
class DeviceBuffer {
 public:
  DeviceBuffer(Device& device, std::size_t bytes, Stream stream)
      : device_(&device),
        stream_(stream),
        address_(device.allocate(bytes, stream)),
        bytes_(bytes) {}
  DeviceBuffer(const DeviceBuffer&) = delete;
  DeviceBuffer& operator=(const DeviceBuffer&) = delete;
  DeviceBuffer(DeviceBuffer&&) = delete;
  DeviceBuffer& operator=(DeviceBuffer&&) = delete;
  ~DeviceBuffer() { device_->free(address_, stream_); }

  Address address() const { return address_; }
  std::size_t size() const { return bytes_; }
  /// It will be freed on this stream, in case the earlier one is gone by then.
  void move_to(Stream stream) { stream_ = stream; }

 private:
  Device* device_;
  Stream stream_;
  Address address_;
  std::size_t bytes_;
};

/// Returns the GPU with this CUDA ordinal. The first call opens the driver, loads every kernel and
/// checks them on the stream. Throws Error(unsupported) with the reason if it cannot be used.
Device& open_gpu(int ordinal, Stream stream);

/// The same for copies alone, which work without kernels.
Device& gpu_memory(int ordinal);

/// The ordinal of the GPU that holds this memory. Throws Error(invalid_argument) for other memory.
int gpu_of(Address memory);

}  // namespace gradwire::device
