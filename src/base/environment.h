// Reading environment variables.
#pragma once

#include <cstdlib>
#include <string>
#include <string_view>

namespace gradwire {

/// Returns the value of an environment variable, or "" if it is not set. GRADWIRE_NCCL_X defaults
/// to NCCL_GRADWIRE_X, because some launchers pass only NCCL's variables to remote ranks.
inline std::string environment_variable(const char* name) {
  constexpr std::string_view kPluginPrefix = "GRADWIRE_NCCL_";
  const char* value = std::getenv(name);  // NOLINT(concurrency-mt-unsafe)
  if (value == nullptr && std::string_view(name).starts_with(kPluginPrefix)) {
    const std::string forwarded = "NCCL_GRADWIRE_" + std::string(name).substr(kPluginPrefix.size());
    value = std::getenv(forwarded.c_str());  // NOLINT(concurrency-mt-unsafe)
  }
  return value == nullptr ? "" : value;
}

}  // namespace gradwire
