// The codec's access to zstd. Programs link the static library without -lzstd, so it loads the
// system's zstd on first use. The command and the Python extension supply the one that they link.
#pragma once

#include <cstddef>

namespace gradwire::zstd {

/// These functions have been in zstd's stable ABI since release 1.4.0.
struct Library {
  void* (*create_context)();
  std::size_t (*free_context)(void* context);
  std::size_t (*set_parameter)(void* context, int parameter, int value);
  std::size_t (*compress)(void* context, void* dst, std::size_t room, const void* src,
                          std::size_t n);
  std::size_t (*compress_bound)(std::size_t n);
  std::size_t (*decompress)(void* dst, std::size_t room, const void* src, std::size_t n);
  std::size_t (*frame_size)(const void* src, std::size_t n);
  unsigned long long (*content_size)(const void* src, std::size_t n);
};

/// These are the values of ZSTD_c_compressionLevel and ZSTD_c_minMatch.
inline constexpr int kLevelParameter = 100, kMinMatchParameter = 105;

/// Returns null if the system has no suitable zstd.
const Library* library() noexcept;

/// Makes library() return `replacement`, which must stay valid, or be null to do without zstd.
void use_library(const Library* replacement) noexcept;

}  // namespace gradwire::zstd
