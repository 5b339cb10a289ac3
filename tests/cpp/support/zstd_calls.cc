// The linker's --wrap sends the library's calls of ZSTD_compress2 here.
#include "support/zstd_calls.h"

#include <atomic>
#include <zstd.h>

namespace {
std::atomic<std::size_t>& zstd_input_bytes() noexcept {
  static std::atomic<std::size_t> bytes{0};
  return bytes;
}
}  // namespace

// NOLINTBEGIN(*-reserved-identifier, cert-dcl*, *-identifier-naming, misc-use-internal-linkage)
extern "C" {
decltype(ZSTD_compress2) __real_ZSTD_compress2, __wrap_ZSTD_compress2;

std::size_t __wrap_ZSTD_compress2(ZSTD_CCtx* context, void* out, std::size_t capacity,
                                  const void* in, std::size_t size) {
  zstd_input_bytes() += size;
  return __real_ZSTD_compress2(context, out, capacity, in, size);
}
}
// NOLINTEND(*-reserved-identifier, cert-dcl*, *-identifier-naming, misc-use-internal-linkage)

std::size_t gradwire::testing::bytes_given_to_zstd() noexcept { return zstd_input_bytes(); }
