// gradwire nccl: runs a command with the network plugin for NCCL, or prints the variables for that.
#pragma once

#include <string>
#include <vector>

namespace gradwire::cli {

struct NcclFlags {
  std::vector<std::string> command;
  bool force = false;
  bool for_kubernetes = false;
};

/// If the arguments are those of `gradwire nccl`, removes and returns the command to run. It begins
/// after "--" or at the first word that is no option, and must reach the program unchanged.
std::vector<std::string> take_nccl_command(std::vector<std::string>& arguments);

/// With a command, this process becomes that command, and the call returns only if that fails.
int run_nccl(const NcclFlags& flags);

}  // namespace gradwire::cli
