#include "training/host/host_memory.h"

#include <array>
#include <atomic>
#include <dlfcn.h>
#include <link.h>

#include "base/fail.h"

namespace gradwire::training::host {
namespace {

using GetAttributes = int(unsigned, const int*, void* const*, const void*);

/// Looking for the driver reads the disk, so it is repeated only after the loader has been at work.
GetAttributes* loaded_driver() {
  static std::atomic<GetAttributes*> function = nullptr;
  static std::atomic<int> known_loads = 0;
  if (function != nullptr) return function;
  const auto count = [](dl_phdr_info* info, std::size_t /*size*/, void* /*data*/) {
    return static_cast<int>(info->dlpi_adds);
  };
  if (const int loads = ::dl_iterate_phdr(count, nullptr); loads != known_loads) {
    if (void* const driver = ::dlopen("libcuda.so.1", RTLD_LAZY | RTLD_NOLOAD))
      function = reinterpret_cast<GetAttributes*>(::dlsym(driver, "cuPointerGetAttributes"));
    known_loads = loads;
  }
  return function;
}

}  // namespace

bool is_on_device(const void* data) {
  constexpr std::array kTypeAndIsManaged{2, 8};
  constexpr unsigned kOnDevice = 2;
  unsigned type = 0;
  unsigned is_managed = 0;
  const std::array<void*, 2> results{&type, &is_managed};
  GetAttributes* const get = loaded_driver();
  return get != nullptr && get(2, kTypeAndIsManaged.data(), results.data(), data) == 0 &&
         type == kOnDevice && is_managed == 0;
}

void check_on_host(std::string_view name, const void* data) {
  if (!is_on_device(data)) return;
  fail(ErrorKind::invalid_argument,
       "{}: device memory given, host memory needed; gradwire/cuda.h takes a GPU's buffers", name);
}

}  // namespace gradwire::training::host
