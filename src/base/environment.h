// Reading environment variables.
#pragma once

#include <cstdlib>
#include <string>

namespace gradwire {

/// Returns the value of an environment variable, or "" if it is not set.
inline std::string environment_variable(const char* name) {
  const char* const value = std::getenv(name);  // NOLINT(concurrency-mt-unsafe)
  return value == nullptr ? "" : value;
}

}  // namespace gradwire
