// gradwire nccl: runs a command with the network plugin for NCCL, or prints the variables for that.
#pragma once

#include <string>
#include <vector>

namespace gradwire::cli {

inline constexpr const char* kNcclHelp =
    R"(gradwire nccl [--force] [SETTING=VALUE...] -- COMMAND... runs the command, and has its exit code.
Without a command, it prints the environment variables that select the plugin.
With --rehearse, it runs a job on one machine as two nodes with half of the GPUs each, and then
says how many bytes and seconds the plugin would save on the link between them.

Settings are environment variables. The first value is the default, and case does not matter:
  GRADWIRE_NCCL_HISTORY   auto, off, 32GB, 50%      Memory for repeated weights on each node
  GRADWIRE_NCCL_COMPRESS  auto, always, max, never  When and how hard to compress
  GRADWIRE_NCCL_THREADS   auto, 1 to 64             Coding threads per rank
  GRADWIRE_NCCL_SOCKETS   auto, 1 to 64             Sockets per connection
  GRADWIRE_NCCL_TIMEOUT   1800 (2 to 3200)          Seconds of outage that a connection survives
  GRADWIRE_NCCL_REPORT    text, json, off           The form of the report on stderr
  GRADWIRE_NCCL_FORCE     off, on                   The same as --force
  GRADWIRE_NCCL_CLEARTEXT off, on                   Replace even an NCCL that can encrypt
  GRADWIRE_DISABLE        off, on                   Run the job without gradwire)";

struct NcclFlags {
  std::vector<std::string> command;
  bool force = false;
  bool for_kubernetes = false;
  bool rehearses = false;
};

/// If the arguments are those of `gradwire nccl`, removes and returns the command to run. It begins
/// after "--" or at the first word that is neither an option nor a setting, and must reach the
/// program unchanged. Settings from among the options are put in front of it.
std::vector<std::string> take_nccl_command(std::vector<std::string>& arguments);

/// With a command, this process becomes that command, and the call returns only if that fails. A
/// rehearsal runs it as a child instead.
int run_nccl(const NcclFlags& flags);

}  // namespace gradwire::cli
