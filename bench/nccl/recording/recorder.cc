// A network plugin that records the sends of another, whose path is in RECORDED_PLUGIN. It appends
// their bytes to the file RECORDED_DATA, and a line "send CONNECTION OFFSET BYTES" to the file
// RECORDED_EVENTS. A connection is named by the hash of its handle.
#include <cstdlib>
#include <dlfcn.h>
#include <fstream>
#include <map>
#include <mutex>
#include <string_view>

#include "nccl/interface/interface.h"

namespace gradwire::nccl {
namespace {

const char* variable(const char* name) {
  const char* const value = std::getenv(name);
  return value == nullptr ? "" : value;
}

struct Recorder {
  const PluginV6* plugin = static_cast<const PluginV6*>(
      ::dlsym(::dlopen(variable("RECORDED_PLUGIN"), RTLD_NOW), "ncclNetPlugin_v6"));
  std::mutex mutex;
  std::ofstream data{variable("RECORDED_DATA"), std::ios::binary};
  std::ofstream events{variable("RECORDED_EVENTS"), std::ios::app};
  std::map<void*, std::size_t> names;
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

Result record_connect(int device, void* handle, void** connection) {
  const std::scoped_lock lock(recorder().mutex);
  const Result result = recorder().plugin->connect(device, handle, connection);
  recorder().names[*connection] = name_of(handle);
  return result;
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

PluginV6 recording_table() noexcept {
  PluginV6 table = *recorder().plugin;
  table.connect = record_connect;
  table.send = record_send;
  return table;
}

}  // namespace

// NOLINTNEXTLINE(readability-identifier-naming): NCCL looks for this name.
extern "C" const PluginV6 ncclNetPlugin_v6 = recording_table();

}  // namespace gradwire::nccl
