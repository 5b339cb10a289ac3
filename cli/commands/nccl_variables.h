// The environment variables that select the plugin, in forms that launchers pass to remote ranks.
#pragma once

#include <map>

#include "commands/nccl_library.h"
#include "commands/nccl_probe.h"

namespace gradwire::cli {

using Variables = std::map<std::string, std::string>;

/// Whether NCCL will read its variables through the plugin, which then decides again in each rank.
bool can_ranks_decide(const std::filesystem::path& plugin, const NcclProbe& probe,
                      const NcclLibrary& library);

/// Returns the variables that leave the decision to such ranks.
Variables rank_variables(const std::filesystem::path& plugin, const NcclProbe& probe);

/// Returns all variables except LD_LIBRARY_PATH, which must also contain the plugin's folder.
Variables plugin_variables(const std::filesystem::path& plugin, const NcclProbe& probe,
                           const NcclLibrary& library);

/// Undoes the selection of an earlier call, which this process may have inherited.
void unset_plugin_variables();

/// DeepSpeed passes on the lines of its environment files, to which Accelerate appends its whole
/// environment for good. If the command is either, it gets a nameless copy of those files, in which
/// LD_LIBRARY_PATH has `folder` unless that is empty.
void isolate_deepspeed_file(const std::vector<std::string>& command, const std::string& folder);

/// Does or says what else is needed if the command is a launcher that these variables do not suit.
/// They must be set by then.
void prepare_launcher(const std::vector<std::string>& command, const std::string& plugin_folder,
                      const NcclLibrary& library);

/// Whether the text needs no quotes in a shell, and holds no separator of a launcher's lists.
bool is_plain_word(std::string_view text);

}  // namespace gradwire::cli
