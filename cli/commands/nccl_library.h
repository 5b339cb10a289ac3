// Guesses which collective library a job will load, without running anything.
#pragma once

#include <string>
#include <vector>

namespace gradwire::cli {

inline constexpr int kFirstNcclWithEnvironmentPlugins = 22807;

struct NcclLibrary {
  bool is_rccl = false;
  int version = 0;  ///< 22105 for NCCL 2.21.5, or 0 if it is unknown and probably recent
};

/// Looks at the Python environments of the programs in `command` and in PATH, and then at the
/// node's libraries and GPU drivers.
NcclLibrary guess_nccl_library(const std::vector<std::string>& command);

}  // namespace gradwire::cli
