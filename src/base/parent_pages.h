// Lists the mapped pages that a forked data loader does not need, so that it can free them.
#pragma once

#include <cstddef>
#include <cstdint>

namespace gradwire::parent_pages {

/// Lists an anonymous private mapping. Returns the current generation, or 0 if it cannot be listed.
std::uint64_t add(void* pages, std::size_t bytes) noexcept;
/// Call this before unmapping the pages.
void remove(void* pages) noexcept;

/// Frees the content of all listed pages in this process, and starts a new generation. Their
/// addresses stay mapped. No other thread may be using them, as is the case right after a fork.
void release() noexcept;
/// Pages that were added in another generation have lost their content.
std::uint64_t generation() noexcept;

}  // namespace gradwire::parent_pages
