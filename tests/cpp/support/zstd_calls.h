#pragma once

#include <cstddef>

namespace gradwire::testing {

/// How many bytes this process has had zstd compress so far.
std::size_t bytes_given_to_zstd() noexcept;

}  // namespace gradwire::testing
