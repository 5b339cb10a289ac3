// A network plugin that records the messages of another, whose path is in REPLAY_PLUGIN. It appends
// the bytes of each send to the file REPLAY_DATA, and one line per call to the file REPLAY_EVENTS:
//
//     listen CONNECTION
//     send CONNECTION OFFSET BYTES
//     receive CONNECTION RING_BYTES
//
// Both ends name a connection by the hash of its handle.
#include <cstdlib>
#include <dlfcn.h>
#include <fstream>
#include <map>
#include <mutex>
#include <string_view>

#include "nccl/interface.h"

namespace gradwire::nccl {
namespace {

const char* variable(const char* name) {
  const char* const value = std::getenv(name);
  return value == nullptr ? "" : value;
}

struct Recorder {
  const PluginV6* plugin = static_cast<const PluginV6*>(
      ::dlsym(::dlopen(variable("REPLAY_PLUGIN"), RTLD_NOW), "ncclNetPlugin_v6"));
  std::mutex mutex;
  std::ofstream data{variable("REPLAY_DATA"), std::ios::binary};
  std::ofstream events{variable("REPLAY_EVENTS"), std::ios::app};
  std::map<void*, std::size_t> names;
  std::map<void*, int> ring_bytes;  ///< by the ring's address
};

Recorder& recorder() {
  static Recorder instance;
  return instance;
}

std::size_t name_of(const void* handle) {
  return std::hash<std::string_view>()({static_cast<const char*>(handle), kHandleBytes});
}

template <class... Words>
Result write_event(Result result, const Words&... words) {
  ((recorder().events << words << ' '), ...) << '\n';
  return recorder().data.flush() && recorder().events.flush() ? result : Result::system_error;
}

Result record_listen(int device, void* handle, void** listener) {
  const std::scoped_lock lock(recorder().mutex);
  const Result result = recorder().plugin->listen(device, handle, listener);
  recorder().names[*listener] = name_of(handle);
  return write_event(result, "listen", name_of(handle));
}

Result record_connect(int device, void* handle, void** connection) {
  const std::scoped_lock lock(recorder().mutex);
  const Result result = recorder().plugin->connect(device, handle, connection);
  recorder().names[*connection] = name_of(handle);
  return result;
}

Result record_accept(void* listener, void** connection) {
  const std::scoped_lock lock(recorder().mutex);
  const Result result = recorder().plugin->accept(listener, connection);
  recorder().names[*connection] = recorder().names[listener];
  return result;
}

Result record_ring(void* connection, void* data, int size, int kind, void** region) {
  const std::scoped_lock lock(recorder().mutex);
  recorder().ring_bytes[data] = size;
  return recorder().plugin->register_memory(connection, data, size, kind, region);
}

Result record_send(void* connection, void* data, int size, int tag, void* region, void** request) {
  constexpr std::streamoff kAlignment = 4096;  // NCCL's own messages begin on a page.
  const std::scoped_lock lock(recorder().mutex);
  const std::streamoff end = recorder().data.tellp();
  const std::streamoff offset = size == 0 ? end : (end + kAlignment - 1) / kAlignment * kAlignment;
  recorder().data.seekp(offset).write(static_cast<const char*>(data), size);
  return write_event(recorder().plugin->send(connection, data, size, tag, region, request), "send",
                     recorder().names[connection], offset, size);
}

Result record_receive(void* connection, int count, void** data, int* sizes, int* tags,
                      void** regions, void** request) {
  const std::scoped_lock lock(recorder().mutex);
  return write_event(
      recorder().plugin->receive(connection, count, data, sizes, tags, regions, request), "receive",
      recorder().names[connection], std::prev(recorder().ring_bytes.upper_bound(*data))->second);
}

PluginV6 recording_table() noexcept {
  PluginV6 table = *recorder().plugin;
  table.listen = record_listen;
  table.connect = record_connect;
  table.accept = record_accept;
  table.register_memory = record_ring;
  table.send = record_send;
  table.receive = record_receive;
  return table;
}

}  // namespace

// NOLINTNEXTLINE(readability-identifier-naming): NCCL looks for this name.
extern "C" const PluginV6 ncclNetPlugin_v6 = recording_table();

}  // namespace gradwire::nccl
