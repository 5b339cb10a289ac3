// gradwire delta --chain: a new version for a store.
#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <vector>

#include "formats/source.h"
#include "gradwire/options.h"

namespace gradwire::cli {

struct PublishFlags {
  std::string folder;                    ///< of the store
  std::optional<std::uint64_t> version;  ///< absent: the one after the newest
  std::uint64_t anchor_every = 20;       ///< versions from one anchor to the next
  bool rewind = false;                   ///< replace the versions from this one on
  std::vector<std::string> weights;      ///< patterns of the files that subscribers get
  bool quiet = false;
};

/// Adds a file or a folder. Readers see the version whole or not at all:
/// its files are written first, the manifest last. A writer that was killed is continued by the
/// next. Returns the exit code.
int publish(const InputSet& inputs, const RawLayout& raw, const CompressOptions& options,
            const PublishFlags& flags);

}  // namespace gradwire::cli
