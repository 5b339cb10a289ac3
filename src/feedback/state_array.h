// Memory for state with one float per parameter.
#pragma once

#include <new>
#include <vector>

#ifdef __linux__
#include <sys/mman.h>
#endif

namespace gradwire::feedback {

/// Aligns to cache lines. Large arrays ask for huge pages, since selection reads them at scattered
/// addresses and would otherwise miss the TLB at each one.
template <typename T>
struct StateAllocator {
  using value_type = T;  // NOLINT(readability-identifier-naming): the standard's name

  T* allocate(std::size_t n) {
    auto* const memory = static_cast<char*>(::operator new(n * sizeof(T), kLine));
#ifdef MADV_HUGEPAGE
    constexpr std::size_t kPage = std::size_t{1} << 21U;
    const std::size_t skipped = -reinterpret_cast<std::uintptr_t>(memory) % kPage;
    if (n * sizeof(T) >= skipped + kPage)
      madvise(memory + skipped, (n * sizeof(T) - skipped) / kPage * kPage, MADV_HUGEPAGE);
#endif
    return reinterpret_cast<T*>(memory);
  }
  void deallocate(T* memory, std::size_t /*n*/) noexcept { ::operator delete(memory, kLine); }
  bool operator==(const StateAllocator&) const = default;

  static constexpr std::align_val_t kLine{64};
};

using StateArray = std::vector<float, StateAllocator<float>>;

}  // namespace gradwire::feedback
