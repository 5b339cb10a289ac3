#pragma once

namespace gradwire::files {

/// Gives the codec the zstd that this program links, so that it needs none from the system.
void use_linked_zstd() noexcept;

}  // namespace gradwire::files
