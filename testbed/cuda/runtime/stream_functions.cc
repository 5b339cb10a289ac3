// CUDA's functions for streams and events.
#include <array>
#include <cstdlib>

#include "device.h"
#include "functions.h"
#include "stream.h"

namespace cuda_on_cpu {
namespace {

/// The streams of one device. The first is its default stream.
struct Streams {
  Streams() { all.emplace_back(0, shared_queue()); }

  KernelQueue* shared_queue() {
    // NOLINTNEXTLINE(concurrency-mt-unsafe): CUDA also reads it once, at its first use.
    static const char* const connections = std::getenv("CUDA_DEVICE_MAX_CONNECTIONS");
    static const bool has_one_queue = connections != nullptr && std::string(connections) == "1";
    return has_one_queue ? &kernels : nullptr;
  }

  KernelQueue kernels;
  std::mutex mutex;
  std::deque<Stream> all;
};

/// They are never destroyed, because threads use them while the process ends.
Streams& device_streams() {
  // NOLINTNEXTLINE(cppcoreguidelines-avoid-non-const-global-variables)
  static auto& devices = *new std::array<Streams, kDeviceCount>;
  return devices.at(static_cast<std::size_t>(use_device()));
}

int create_stream(Stream** out, unsigned is_non_blocking) {
  if (is_non_blocking == 0) fail("streams that block the default stream are not implemented");
  Streams& streams = device_streams();
  const std::scoped_lock lock(streams.mutex);
  return give(out, &streams.all.emplace_back(streams.all.size(), streams.shared_queue()));
}

int synchronize_stream(void* stream) {
  Stream::of(stream).synchronize(Stream::Wait::spinning);
  return kSuccess;
}

int priority_range(int* lowest, int* highest) {
  give(lowest, 0);
  return give(highest, -5);
}

int give_zero(void* /*stream*/, int* out) { return give(out, 0); }

/// An event names the mark that was last recorded in it.
class Event {
 public:
  explicit Event(bool is_blocking) : is_blocking_(is_blocking) {}

  void synchronize() { is_blocking_ ? mark()->is_reached.wait(false) : spin_until(*mark()); }

  std::shared_ptr<Mark> mark() {
    const std::scoped_lock lock(mutex_);
    return mark_;
  }

  int record(void* stream) {
    const std::scoped_lock lock(mutex_);
    return give(&mark_, Stream::of(stream).mark());
  }

 private:
  bool is_blocking_;
  std::mutex mutex_;
  std::shared_ptr<Mark> mark_ = std::make_shared<Mark>(true);
};

int status_of(const std::shared_ptr<Mark>& mark) { return mark->is_reached ? kSuccess : kNotReady; }

int query_stream(void* stream) { return Stream::of(stream).is_idle() ? kSuccess : kNotReady; }

int create_event(Event** out, unsigned flags) {
  constexpr unsigned kBlockingSync = 1;
  use_device();
  return give(out, new Event((flags & kBlockingSync) != 0));
}

int destroy_event(Event* event) {
  delete event;
  return kSuccess;
}

int record_event(Event* event, void* stream) { return event->record(stream); }

int synchronize_event(Event* event) {
  event->synchronize();
  return kSuccess;
}

int wait_for_event(void* stream, Event* event) {
  Stream::of(stream).wait_for(event->mark());
  return kSuccess;
}

int elapsed_time(float* milliseconds, Event* first, Event* last) {
  if (!first->mark()->is_reached || !last->mark()->is_reached) return kNotReady;
  using Milliseconds = std::chrono::duration<float, std::milli>;
  return give(milliseconds, Milliseconds(last->mark()->time - first->mark()->time).count());
}

}  // namespace

Stream& Stream::of(void* handle) {
  constexpr std::uintptr_t kPerThread = 2;
  const auto number = reinterpret_cast<std::uintptr_t>(handle);
  if (number == kPerThread) fail("cudaStreamPerThread is not implemented");
  if (number > kPerThread) return *static_cast<Stream*>(handle);
  Streams& streams = device_streams();
  const std::scoped_lock lock(streams.mutex);
  return streams.all.front();
}

int synchronize_device() {
  Streams& streams = device_streams();
  std::deque<std::shared_ptr<Mark>> ends;
  std::unique_lock lock(streams.mutex);
  for (Stream& stream : streams.all) ends.push_back(stream.mark());
  lock.unlock();
  std::erase_if(ends, [](const auto& end) { return end->is_reached.load(); });
  if (ends.empty()) ++counts().spinning_waits;
  for (const auto& end : ends) spin_until(*end);
  return kSuccess;
}

Functions stream_functions() {
  return {
      {"cudaDeviceSynchronize", synchronize_device},
      {"cudaDeviceGetStreamPriorityRange", priority_range},
      {"cudaStreamCreateWithFlags", create_stream},
      {"cudaStreamCreateWithPriority", create_stream},
      {"cudaStreamDestroy", succeed},
      {"cudaStreamGetId", [](void* s, std::uint64_t* id) { return give(id, Stream::of(s).id()); }},
      {"cudaStreamGetPriority", give_zero},
      {"cudaStreamQuery", query_stream},
      {"cudaStreamSynchronize", synchronize_stream},
      {"cudaStreamWaitEvent", wait_for_event},
      {"cudaStreamIsCapturing", give_zero},
      {"cudaStreamGetCaptureInfo", give_zero},
      {"cudaThreadExchangeStreamCaptureMode", succeed},
      {"cudaEventCreate", [](Event** out) { return create_event(out, 0); }},
      {"cudaEventCreateWithFlags", create_event},
      {"cudaEventDestroy", destroy_event},
      {"cudaEventRecord", record_event},
      {"cudaEventRecordWithFlags", record_event},
      {"cudaEventQuery", [](Event* event) { return status_of(event->mark()); }},
      {"cudaEventSynchronize", synchronize_event},
      {"cudaEventElapsedTime", elapsed_time},
      {"cuStreamIsCapturing", give_zero},
      {"cuStreamQuery", query_stream},
      {"cuStreamSynchronize", synchronize_stream},
  };
}

}  // namespace cuda_on_cpu
