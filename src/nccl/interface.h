// The binary interface between NCCL and a network plugin, in version 6. Every release from 2.18 on
// loads that version, and later ones add nothing that a TCP transport could use. Only the order and
// the types of the members matter.
#pragma once

#include <cstddef>
#include <cstdint>

namespace gradwire::nccl {

enum class Result : int {
  success = 0,
  system_error = 2,
  internal_error = 3,
  invalid_argument = 4,
  invalid_usage = 5,
  remote_error = 6,
};

inline constexpr int kLogWarning = 2;
inline constexpr int kLogInfo = 3;
inline constexpr unsigned long kLogInit = 0x1;
inline constexpr unsigned long kLogNetwork = 0x10;
using Logger = void (*)(int level, unsigned long subsystems, const char* file, int line,
                        const char* format, ...);

inline constexpr int kHostMemory = 1;
inline constexpr std::size_t kHandleBytes = 128;

struct DeviceProperties {
  const char* name;
  const char* pci_path;
  std::uint64_t guid;
  int memory_kinds;
  int megabits_per_s;
  int port;
  float latency;
  int max_connections;
  int max_grouped_receives;
};

/// No call may block. `connect` and `accept` are repeated until they produce a connection.
struct PluginV6 {
  const char* name;
  Result (*init)(Logger logger);
  Result (*count_devices)(int* count);
  Result (*get_properties)(int device, DeviceProperties* properties);
  Result (*listen)(int device, void* handle, void** listener);
  Result (*connect)(int device, void* handle, void** connection);
  Result (*accept)(void* listener, void** connection);
  Result (*register_memory)(void* connection, void* data, int size, int kind, void** region);
  void (*register_dma_buffer)();  ///< null, since the plugin takes only host memory
  Result (*deregister_memory)(void* connection, void* region);
  Result (*send)(void* connection, void* data, int size, int tag, void* region, void** request);
  Result (*receive)(void* connection, int count, void** data, int* sizes, int* tags, void** regions,
                    void** request);
  Result (*flush)(void* connection, int count, void** data, int* sizes, void** regions,
                  void** request);
  Result (*test)(void* request, int* is_done, int* size);
  Result (*close_sender)(void* connection);
  Result (*close_receiver)(void* connection);
  Result (*close_listener)(void* listener);
};

}  // namespace gradwire::nccl
