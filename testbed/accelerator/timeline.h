// The order and the times of the work on the simulated devices.
//
// Kernels compute when they are queued. What a real device would do later is modelled by a vector
// clock, which says what is known to precede a point of a stream, and by a completion time.
#pragma once

#include <algorithm>
#include <array>
#include <chrono>
#include <cstdint>
#include <mutex>
#include <string>
#include <vector>

#include <c10/core/Stream.h>

namespace sim {

constexpr auto kType = c10::DeviceType::PrivateUse1;
constexpr int kDevices = 4;
constexpr int kPooledStreams = 32;  // handed out in turn, as CUDA's are
constexpr int kGroupStreams = 15;
constexpr int kStreamsPerDevice = 1 + kPooledStreams + kGroupStreams;  // 0 is the default stream
constexpr int kStreams = kDevices * kStreamsPerDevice;

inline double now_s() {
  return std::chrono::duration<double>(std::chrono::steady_clock::now().time_since_epoch()).count();
}

// A position in a stream.
struct Point {
  std::array<std::uint32_t, kStreams> ticks{};
  double done_s = 0;

  void join(const Point& other) {
    for (int i = 0; i < kStreams; ++i) ticks[i] = std::max(ticks[i], other.ticks[i]);
    done_s = std::max(done_s, other.done_s);
  }
};

inline int slot_of(const c10::Stream& stream) {
  return stream.device_index() * kStreamsPerDevice + static_cast<int>(stream.id());
}

// A kernel's or a copy's access to a range of bytes.
struct Use {
  char* begin;
  char* end;
  int slot;
  std::uint32_t tick;
  bool writes;
  std::string name;

  bool precedes(const Point& point) const { return point.ticks[slot] >= tick; }
  bool overlaps(const Use& other) const { return begin < other.end && other.begin < end; }
  std::string describe() const {
    return c10::str(name, writes ? " (write" : " (read", " on stream ", slot % kStreamsPerDevice,
                    " of device ", slot / kStreamsPerDevice, ")");
  }
};

struct Timeline {
  std::recursive_mutex mutex;  // for all state of the simulation; never held while Python runs
  std::array<Point, kStreams> streams;
  Point host;  // what some thread has seen complete
  double kernel_s = 0;
  double collective_s = 0;
  std::vector<std::string> faults;

  Point& end_of(int slot) {
    streams[slot].join(host);
    streams[slot].done_s = std::max(streams[slot].done_s, now_s());
    return streams[slot];
  }

  void queue(int slot, double seconds) {
    Point& end = end_of(slot);
    ++end.ticks[slot];
    end.done_s += seconds;
  }

  void report(const std::string& fault) {
    if (std::ranges::find(faults, fault) == faults.end()) faults.push_back(fault);
  }
};

// A process has one set of devices. Their state is never destroyed, because tensors may outlive
// static objects.
// NOLINTNEXTLINE(*-non-const-global-variables, *-throwing-static-initialization)
inline Timeline& timeline = *new Timeline;

struct Lock : std::lock_guard<std::recursive_mutex> {
  Lock() : lock_guard(timeline.mutex) {}
};

}  // namespace sim
