// The plugin's environment variables: docs/reference/nccl.md.
#pragma once

#include <string>

#include "transport/options.h"

namespace gradwire::nccl {

/// Returns the value of an environment variable, or "" if it is not set.
std::string variable(const char* name);

struct Settings {
  transport::Options transport;
  bool is_forced = false;
  bool is_quiet = false;
};

/// `default_sockets` is what NCCL would use on these devices, and `cores` what the ranks of this
/// node share. Throws Error(invalid_argument), which names the variable, for a bad value.
Settings read_settings(unsigned default_sockets, int cores);

}  // namespace gradwire::nccl
