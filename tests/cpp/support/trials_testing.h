// How many random cases a test draws.
#pragma once

#include <dlfcn.h>

namespace gradwire::testing {

/// This is decided at run time, because tests that were compiled without the sanitizer may be
/// linked to a library that has it.
inline bool has_address_sanitizer() {
  static const bool is_linked = ::dlsym(RTLD_DEFAULT, "__asan_init") != nullptr;
  return is_linked;
}

/// All of them, or the first fifth under AddressSanitizer, where each takes about five times as
/// long.
template <typename Count>
Count trials(Count all) {
  return has_address_sanitizer() ? all / 5 : all;
}

}  // namespace gradwire::testing
