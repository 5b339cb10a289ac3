// gradwire delta --chain: a new version for a store.
#pragma once

#include <string>
#include <vector>

#include "files/versions/publisher.h"
#include "formats/source.h"
#include "gradwire/options.h"

namespace gradwire::cli {

struct PublishFlags : PublishOptions {
  std::string folder;                ///< of the store
  std::vector<std::string> weights;  ///< patterns of the files that subscribers get
  bool quiet = false;
};

/// Adds a file or a folder, and cleans up after a writer that was killed. Returns the exit code.
int publish(const InputSet& inputs, const RawLayout& raw, const CompressOptions& options,
            const PublishFlags& flags);

}  // namespace gradwire::cli
