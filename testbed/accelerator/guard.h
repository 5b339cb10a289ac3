// Devices, contexts, streams and events. It follows c10/cuda/impl/CUDAGuardImpl.h in which calls
// make a device current, and so create a context on it.
#pragma once

#include <atomic>
#include <thread>
#include <utility>

#include <c10/core/impl/DeviceGuardImplInterface.h>
#include <c10/util/thread_name.h>

#include "memory.h"
#include "pinned.h"
#include "timeline.h"

namespace sim {

// NOLINTBEGIN(*-non-const-global-variables)
inline void (*on_wait)(const char* cause, double seconds) = nullptr;
inline std::array<std::atomic<bool>, kDevices> has_context;
// NOLINTEND(*-non-const-global-variables)

inline void observe(const Point& point) {
  const Lock lock;
  timeline.host.join(point);
  transfers.retire_completed();
}

inline bool has_completed(const Point& point) {
  if (point.done_s > now_s()) return false;
  observe(point);
  return true;
}

inline void host_wait(const Point& point, const std::string& cause) {
  const double seconds = std::max(point.done_s - now_s(), 0.0);
  on_wait(cause.c_str(), seconds);
  while (!has_completed(point)) {
    std::this_thread::sleep_for(std::chrono::duration<double>(point.done_s - now_s()));
  }
}

inline Point end_of(const c10::Stream& stream) {
  const Lock lock;
  return timeline.end_of(slot_of(stream));
}

class Guard final : public c10::impl::DeviceGuardImplInterface {
 public:
  c10::DeviceType type() const override { return kType; }
  c10::DeviceIndex deviceCount() const noexcept override { return kDevices; }
  c10::Device getDevice() const override { return {kType, thread_device}; }

  void setDevice(c10::Device device) const override {
    thread_device = index_of(device);
    // Autograd starts a thread for every device. CUDA builds skip this call for unused ones.
    if (!has_context[thread_device] &&
        c10::getThreadName() != c10::str("pt_autograd_", +thread_device)) {
      has_context[thread_device] = true;
    }
  }

  void uncheckedSetDevice(c10::Device device) const noexcept override {
    if (device.has_index()) thread_device = device.index();
  }

  c10::Device exchangeDevice(c10::Device device) const override {
    const c10::Device previous = getDevice();
    if (index_of(device) != thread_device) setDevice(device);
    return previous;
  }

  c10::Stream getStream(c10::Device device) const override {
    return stream(device, thread_streams[index_of(device)]);
  }
  c10::Stream getDefaultStream(c10::Device device) const override { return stream(device, 0); }
  c10::Stream getNewStream(c10::Device device, int /*priority*/) const override {
    static std::atomic<int> count;
    has_context[index_of(device)] = true;
    return stream(device, 1 + count++ % kPooledStreams);
  }
  c10::Stream getStreamFromGlobalPool(c10::Device device, bool /*is_urgent*/) const override {
    return getNewStream(device, 0);
  }
  c10::Stream exchangeStream(c10::Stream next) const override {
    return stream(next.device(), std::exchange(thread_streams[next.device_index()], next.id()));
  }

  void record(void** event, const c10::Stream& stream, c10::DeviceIndex device,
              c10::EventFlag /*flag*/) const override {
    TORCH_CHECK(device == -1 || device == stream.device_index(), "an event of device ", +device,
                " cannot be recorded on device ", +stream.device_index());
    visit(stream);
    const Lock lock;
    if (*event == nullptr) *event = new Point;
    *static_cast<Point*>(*event) = end_of(stream);
  }

  void block(void* event, const c10::Stream& stream) const override {
    if (event == nullptr) return;
    visit(stream);
    const Lock lock;
    timeline.streams[slot_of(stream)].join(point_of(event));
  }

  void destroyEvent(void* event, c10::DeviceIndex /*device*/) const noexcept override {
    delete static_cast<Point*>(event);
  }

  bool queryEvent(void* event) const override { return has_completed(point_of(event)); }
  bool queryStream(const c10::Stream& stream) const override {
    return has_completed(end_of(stream));
  }

  void synchronizeEvent(void* event) const override {
    host_wait(point_of(event), "Event.synchronize");
  }
  void synchronizeStream(const c10::Stream& stream) const override {
    host_wait(end_of(stream), "Stream.synchronize");
  }
  void synchronizeDevice(c10::DeviceIndex index) const override {
    const c10::Device device(kType, index);
    visit(stream(device, 0));
    Point all;
    for (int id = 0; id < kStreamsPerDevice; ++id) all.join(end_of(stream(device, id)));
    host_wait(all, "synchronize");
  }

  double elapsedTime(void* first, void* second, c10::DeviceIndex device) const override {
    visit(stream({kType, device}, 0));
    TORCH_CHECK(queryEvent(first) && queryEvent(second), "both events must be completed");
    return 1e3 * (point_of(second).done_s - point_of(first).done_s);
  }

  void recordDataPtrOnStream(const c10::DataPtr& data, const c10::Stream& stream) const override {
    DeviceAllocator::get().recordStream(data, stream);
  }

  static c10::Stream stream(c10::Device device, c10::StreamId id) {
    return c10::Stream(c10::Stream::UNSAFE, {kType, index_of(device)}, id);
  }

 private:
  static c10::DeviceIndex index_of(c10::Device device) {
    TORCH_CHECK(device.index() < kDevices, "invalid device ordinal ", +device.index());
    return device.has_index() ? device.index() : thread_device;
  }

  static Point point_of(void* event) {
    const Lock lock;
    return event == nullptr ? Point{} : *static_cast<Point*>(event);
  }

  // CUDA switches to the stream's device and back, which on a new thread is device 0.
  void visit(const c10::Stream& stream) const {
    const c10::Device previous = getDevice();
    setDevice(stream.device());
    setDevice(previous);
  }

  static inline thread_local c10::DeviceIndex thread_device = 0;
  static inline thread_local std::array<c10::StreamId, kDevices> thread_streams{};
};

// NOLINTNEXTLINE(*-non-const-global-variables, *-throwing-static-initialization)
inline const Guard& guard = *new Guard;

}  // namespace sim
