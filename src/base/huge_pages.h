// Large outputs are new memory. Faulting it in by 4 KiB pages takes longer than coding at level 0.
#pragma once

#include <cstddef>
#include <cstdint>
#include <vector>

namespace gradwire {

/// Asks for transparent huge pages for a buffer of at least 4 MiB that is about to be written.
void advise_huge_pages(void* data, std::size_t size) noexcept;

/// Makes room for `size` bytes in all, with that advice. The capacity grows at least twofold.
void reserve_output(std::vector<std::uint8_t>& out, std::size_t size);

}  // namespace gradwire
