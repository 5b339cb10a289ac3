#include "io/mapping.h"

#include <algorithm>
#include <cerrno>
#include <functional>
#include <iterator>
#include <map>

#include <sys/mman.h>

#include "io/errors.h"

namespace gradwire::cli {
namespace {

auto& live_mappings() {
  static std::map<std::uint8_t*, std::size_t, std::less<>> sizes;
  return sizes;
}

}  // namespace

Mapping::Mapping(int descriptor, std::size_t size)
    : data_(
          static_cast<std::uint8_t*>(::mmap(nullptr, size, PROT_READ, MAP_PRIVATE, descriptor, 0))),
      size_(size) {
  if (data_ == MAP_FAILED) fail_errno("cannot map", errno);
  live_mappings().emplace(data_, size_);
}

Mapping::~Mapping() {
  live_mappings().erase(data_);
  ::munmap(data_, size_);
}

void release_pages(ByteSpan part) {
  // A page fault also maps neighbouring pages, up to a huge page.
  constexpr std::size_t kGranule = std::size_t{2} << 20U;
  const auto next = live_mappings().upper_bound(part.data());
  if (next == live_mappings().begin()) return;
  const auto [start, size] = *std::prev(next);
  if (!std::less<>()(part.data(), start + size)) return;
  const auto offset = static_cast<std::size_t>(part.data() - start);
  const std::size_t begin = offset / kGranule * kGranule;
  const std::size_t end = std::min(size, ((offset + part.size()) / kGranule + 1) * kGranule);
  ::madvise(start + begin, end - begin, MADV_DONTNEED);
}

}  // namespace gradwire::cli
