// What `info` tells about a store, from its manifest alone.
#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <vector>

namespace gradwire::cli {

struct ListedVersion {
  std::uint64_t number = 0;
  std::uint64_t tensor_bytes = 0;
  std::optional<std::uint64_t> anchor_bytes;
  std::optional<std::uint64_t> delta_bytes;
  std::optional<std::uint64_t> base;  ///< of the delta
};

/// In ascending order. Throws Error.
std::vector<ListedVersion> list_versions(const std::string& folder);

std::string versions_text(const std::string& folder, const std::vector<ListedVersion>& versions);

}  // namespace gradwire::cli
