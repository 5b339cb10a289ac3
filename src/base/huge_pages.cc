#include "base/huge_pages.h"

#include <algorithm>
#include <memory>

#include <sys/mman.h>

namespace gradwire {

void advise_huge_pages([[maybe_unused]] void* data, [[maybe_unused]] std::size_t size) noexcept {
#ifdef MADV_HUGEPAGE
  constexpr std::size_t kHugePage = std::size_t{2} << 20U;
  if (size >= 2 * kHugePage && std::align(kHugePage, kHugePage, data, size) != nullptr)
    ::madvise(data, size - size % kHugePage, MADV_HUGEPAGE);
#endif
}

void reserve_output(std::vector<std::uint8_t>& out, std::size_t size) {
  if (size <= out.capacity()) return;
  std::vector<std::uint8_t> larger;
  larger.reserve(std::max(size, 2 * out.capacity()));
  advise_huge_pages(larger.data(), larger.capacity());
  larger.assign(out.begin(), out.end());
  out.swap(larger);
}

}  // namespace gradwire
