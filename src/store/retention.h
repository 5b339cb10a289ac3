// Decides which versions may be dropped. The manifest alone cannot tell, because readers get around
// a damaged anchor through the very files that pruning removes.
#pragma once

#include <cstdint>
#include <optional>
#include <string>

#include "gradwire/store.h"
#include "store/history.h"

namespace gradwire::versioning {

struct Retention {
  std::optional<std::uint64_t> oldest;  ///< the oldest version that stays; none: all stay
  std::string warning;                  ///< says why more versions stay than were asked for
};

/// For an explicit prune. Every version that stays can still be restored if it could before, and
/// the newest version that can be restored stays. `history` is that of `index`.
Retention retention_for_prune(Index& index, History& history, Storage& storage, std::uint64_t keep);

/// For a publisher, which asks with every version. It keeps all versions unless the anchor that
/// would become the oldest is intact. It reads an anchor at most once, and only to drop several
/// versions.
class PublisherRetention {
 public:
  Retention decide(History& history, Storage& storage, std::uint64_t keep);

 private:
  std::optional<VersionFile> damaged_;  ///< the last anchor that has failed the check
  std::string damage_;
};

}  // namespace gradwire::versioning
