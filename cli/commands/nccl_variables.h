// The environment variables that select the plugin, in forms that launchers pass to remote ranks.
#pragma once

#include <map>

#include "commands/nccl_library.h"
#include "commands/nccl_probe.h"

namespace gradwire::cli {

using Variables = std::map<std::string, std::string>;

/// Returns all variables except LD_LIBRARY_PATH, which must also contain the plugin's folder.
Variables plugin_variables(const std::filesystem::path& plugin, const NcclProbe& probe,
                           const NcclLibrary& library);

/// Does or says what else is needed if the command is a launcher that these variables do not suit.
/// They must be set by then.
void prepare_launcher(const std::vector<std::string>& command, const std::string& plugin_folder,
                      const NcclLibrary& library);

/// Whether the text needs no quotes in a shell, and holds no separator of a launcher's lists.
bool is_plain_word(std::string_view text);

}  // namespace gradwire::cli
