#include "files/formats/linked_zstd.h"

#include <zstd.h>

#include "base/zstd/library.h"

namespace gradwire::files {

static_assert(zstd::kLevelParameter == ZSTD_c_compressionLevel);
static_assert(zstd::kMinMatchParameter == ZSTD_c_minMatch);

void use_linked_zstd() noexcept {
  static constexpr zstd::Library kLinked{
      .create_context = []() -> void* { return ZSTD_createCCtx(); },
      .free_context = [](void* context) { return ZSTD_freeCCtx(static_cast<ZSTD_CCtx*>(context)); },
      .set_parameter =
          [](void* context, int parameter, int value) {
            return ZSTD_CCtx_setParameter(static_cast<ZSTD_CCtx*>(context),
                                          static_cast<ZSTD_cParameter>(parameter), value);
          },
      .compress =
          [](void* context, void* dst, std::size_t room, const void* src, std::size_t n) {
            return ZSTD_compress2(static_cast<ZSTD_CCtx*>(context), dst, room, src, n);
          },
      .compress_bound = ZSTD_compressBound,
      .decompress = ZSTD_decompress,
      .frame_size = ZSTD_findFrameCompressedSize,
      .content_size = ZSTD_getFrameContentSize,
  };
  zstd::use_library(&kLinked);
}

}  // namespace gradwire::files
