#include "base/zstd/library.h"

#include <atomic>
#include <dlfcn.h>
#include <optional>

namespace gradwire::zstd {
namespace {

#ifdef __APPLE__
constexpr const char* kFileName = "libzstd.1.dylib";
#else
constexpr const char* kFileName = "libzstd.so.1";
#endif

/// Only its address matters, which stands for the system's library.
constexpr Library kFromSystem{};

std::atomic<const Library*>& chosen() noexcept {
  static std::atomic<const Library*> pointer{&kFromSystem};
  return pointer;
}

/// The library stays loaded, because other threads may use it while the process exits.
std::optional<Library> load_from_system() noexcept {
  void* const handle = ::dlopen(kFileName, RTLD_NOW);
  if (handle == nullptr) return std::nullopt;
  const auto find = [handle]<typename Function>(Function& function, const char* name) {
    function = reinterpret_cast<Function>(::dlsym(handle, name));
    return function != nullptr;
  };
  Library found{};
  const bool is_complete =
      find(found.create_context, "ZSTD_createCCtx") && find(found.free_context, "ZSTD_freeCCtx") &&
      find(found.set_parameter, "ZSTD_CCtx_setParameter") &&
      find(found.compress, "ZSTD_compress2") && find(found.compress_bound, "ZSTD_compressBound") &&
      find(found.decompress, "ZSTD_decompress") &&
      find(found.frame_size, "ZSTD_findFrameCompressedSize") &&
      find(found.content_size, "ZSTD_getFrameContentSize");
  return is_complete ? std::optional(found) : std::nullopt;
}

}  // namespace

const Library* library() noexcept {
  if (const Library* const given = chosen(); given != &kFromSystem) return given;
  static const std::optional<Library> loaded = load_from_system();
  return loaded ? &*loaded : nullptr;
}

void use_library(const Library* replacement) noexcept { chosen() = replacement; }

}  // namespace gradwire::zstd
