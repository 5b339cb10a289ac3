#include "functions.h"

#include <cstdio>
#include <cstdlib>
#include <map>
#include <mutex>

#include "machine_code.h"

namespace cuda_on_cpu {
namespace {

void fail_by_name(const char* name) { fail(std::string(name) + " is not implemented"); }

int find_entry_point(const char* name, void** out, std::uint64_t /*flags*/, int* status) {
  give(status, kSuccess);
  return give(out, replacement_for(name));
}

int find_entry_point_by_version(const char* name, void** out, int /*version*/, std::uint64_t flags,
                                int* status) {
  return find_entry_point(name, out, flags, status);
}

Functions lookup_functions() {
  return {
      {"cudaGetDriverEntryPoint", find_entry_point},
      {"cudaGetDriverEntryPointByVersion", find_entry_point_by_version},
      {
          "cuGetProcAddress",
          [](const char* name, void** out) { return give(out, replacement_for(name)); },
      },
  };
}

}  // namespace

// gradwire finds all of the driver's functions through this one.
// NOLINTNEXTLINE(readability-identifier-naming)
extern "C" int cuGetProcAddress_v2(const char* name, void** out) {
  return give(out, replacement_for(name));
}

void* replacement_for(std::string_view name) {
  static std::mutex mutex;
  static std::map<std::string, void*> addresses;
  const std::scoped_lock lock(mutex);
  if (addresses.empty()) {
    for (const auto list : {
             lookup_functions,
             device_functions,
             launch_functions,
             memory_functions,
             module_functions,
             nvml_functions,
             stream_functions,
         }) {
      for (const Function& function : list()) addresses.emplace(function.name, function.address);
    }
  }
  // This drops the suffix of a version, such as _v2.
  const auto [entry, is_unknown] = addresses.emplace(name.substr(0, name.find("_v")), nullptr);
  if (is_unknown) entry->second = bind_argument(fail_by_name, entry->first.c_str());
  return entry->second;
}

void fail(const std::string& message) {
  std::fputs(("CUDA stand-in: " + message + '\n').c_str(), stderr);
  std::abort();
}

}  // namespace cuda_on_cpu
