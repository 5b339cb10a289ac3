// Reads a whole store of versions.
#pragma once

#include "files/versions/version_store.h"
#include "gradwire/options.h"

namespace gradwire::files {

/// Checks each file against the manifest, restores each version from each of its files, and returns
/// the problems. Throws Error for the manifest itself. It holds one tensor at a time, and the files
/// from one anchor to the next. If those are not mapped and outgrow a version, it holds the tensors
/// that they lead to instead.
std::vector<Error> verify_store(VersionStore& store, const DecompressOptions& options);

}  // namespace gradwire::files
