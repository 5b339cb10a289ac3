// Which shards make up a checkpoint folder, and whether they are all there.
#pragma once

#include <set>
#include <string>

#include "io/paths.h"

namespace gradwire::cli {

/// Checks the files found in folders, compressed or not, against the indices and file lists among
/// them and, where there is no index, against names like model-00001-of-00004.safetensors. Reports
/// a missing shard and returns the exit code.
int check_shards(const InputSet& inputs);

/// Drops each folder argument that fails that check, and sets the exit code of the inputs. Returns
/// false if that leaves nothing to do.
bool drop_incomplete_folders(InputSet& inputs);

/// The names that an index lists; none if it is left over from another format or variant. Throws
/// Error(corrupt) for an index of weights that is not valid JSON.
std::set<std::string> used_shards(const std::string& index);

}  // namespace gradwire::cli
