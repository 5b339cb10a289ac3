// The default limit on decompressed bytes.

#include <algorithm>
#include <new>

#include "base/memory_limits.h"
#include "gradwire/frame.h"

namespace gradwire {
namespace {

std::uint64_t usable_memory() noexcept {
  try {
    return static_cast<std::uint64_t>(
        std::ranges::min(MemoryLimitReader().read(), {}, &MemoryLimit::total).total);
  } catch (const std::bad_alloc&) {
    return 0;
  }
}

}  // namespace

std::uint64_t default_max_output(std::uint64_t input_bytes) noexcept {
  constexpr std::uint64_t kAlwaysAllowed = std::uint64_t{1} << 30U;
  static const std::uint64_t memory = usable_memory();
  const std::uint64_t size = std::min(input_bytes, UINT64_MAX / kMaxLosslessRatio);
  return std::max({kAlwaysAllowed, size * 64, std::min(size * kMaxLosslessRatio, memory / 2)});
}

}  // namespace gradwire
