// How many random cases a test draws.
#pragma once

namespace gradwire::testing {

/// All of them, or the first fifth under AddressSanitizer, where each takes about five times as
/// long.
template <typename Count>
constexpr Count trials(Count all) {
#ifdef __SANITIZE_ADDRESS__
  return all / 5;
#else
  return all;
#endif
}

}  // namespace gradwire::testing
