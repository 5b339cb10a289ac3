#include "store/retention.h"

#include <algorithm>
#include <map>
#include <utility>
#include <vector>

#include "base/fail.h"
#include "base/formatted.h"

namespace gradwire::versioning {
namespace {

/// Returns a clause that names the file and its damage, or an empty string.
std::string damage_of(Storage& storage, const VersionFile& file, bool may_read) {
  const std::string name = file.name();
  std::optional<FileStatus> found = storage.examine_file(name, may_read);
  // A storage that encrypts or compresses its files lists other sizes than it returns.
  if (found && found->bytes && found->bytes != file.bytes && !found->hash)
    found = storage.Storage::examine_file(name, true);
  if (!found) return formatted("{} is missing", name);
  if (found->bytes && found->bytes != file.bytes)
    return formatted("{} has {} bytes instead of {}", name, *found->bytes, file.bytes);
  if (found->hash && found->hash != file.hash) return formatted("{} is corrupt", name);
  return {};
}

/// The newest anchor that the newest `keep` versions can all start from.
struct Boundary {
  VersionFile anchor;
  std::size_t age = 0;
};

std::optional<Boundary> boundary_for(History& history, std::uint64_t keep) {
  if (keep == 0) fail(ErrorKind::invalid_argument, "keep must be at least 1");
  for (auto age = static_cast<std::size_t>(keep - 1);; ++age) {
    const Version* const version = history.readable_at(age);
    if (version == nullptr) return std::nullopt;
    if (version->anchor) return Boundary{.anchor = *version->anchor, .age = age};
  }
}

/// Examines each file at most once.
class Survey {
 public:
  explicit Survey(Storage& storage) : storage_(&storage) {}

  const std::string& damage(const VersionFile& file) {
    const auto [entry, is_new] = damage_.try_emplace(file.name());
    if (is_new) entry->second = damage_of(*storage_, file, true);
    return entry->second;
  }

  /// The version of the anchor from which a reader restores this one, if any.
  std::optional<std::uint64_t> start_of_route(Index& index, std::uint64_t version) {
    for (std::vector<std::string> avoided;;) {
      std::vector<VersionFile> route;
      try {
        route = index.route(version, avoided);
      } catch (const Error& error) {
        if (error.kind() != ErrorKind::corrupt) throw;
        return std::nullopt;
      }
      const auto damaged = std::ranges::find_if(
          route, [this](const VersionFile& file) { return !damage(file).empty(); });
      if (damaged == route.end()) return route.front().version;
      avoided.push_back(damaged->name());
    }
  }

  std::optional<std::uint64_t> newest_intact_anchor(History& history) {
    for (std::size_t age = 0;; ++age) {
      const Version* const version = history.readable_at(age);
      if (version == nullptr) return std::nullopt;
      if (version->anchor && damage(*version->anchor).empty()) return version->number;
    }
  }

 private:
  Storage* storage_;
  std::map<std::string, std::string> damage_;
};

Retention keep_all(const std::string& cause) {
  return {.oldest = std::nullopt, .warning = formatted("no old version was removed: {}", cause)};
}

}  // namespace

Retention retention_for_prune(Index& index, History& history, Storage& storage,
                              std::uint64_t keep) {
  const std::optional<Boundary> boundary = boundary_for(history, keep);
  if (!boundary) return {};
  const std::uint64_t wanted = boundary->anchor.version;
  Survey survey(storage);
  if (history.readable_at(boundary->age + 1) == nullptr || survey.damage(boundary->anchor).empty())
    return {.oldest = wanted, .warning = {}};

  // Every route from an older version to a newer one leads through `wanted`.
  const std::string damage = survey.damage(boundary->anchor);
  std::optional<std::uint64_t> start = survey.start_of_route(index, wanted);
  if (!start) start = survey.newest_intact_anchor(history);
  if (!start) return keep_all(formatted("{}, and no other anchor is intact", damage));
  if (*start > wanted)
    return {.oldest = wanted, .warning = formatted("{}, so version {} is lost", damage, wanted)};
  return {
      .oldest = start,
      .warning = formatted("{}, so the versions from {} on are kept", damage, *start),
  };
}

Retention PublisherRetention::decide(History& history, Storage& storage, std::uint64_t keep) {
  const std::optional<Boundary> boundary = boundary_for(history, keep);
  if (!boundary) return {};
  if (damaged_ == boundary->anchor) return keep_all(damage_);
  if (history.readable_at(boundary->age + 1) != nullptr) {
    const bool drops_several = history.readable_at(boundary->age + 2) != nullptr;
    try {
      if (std::string damage = damage_of(storage, boundary->anchor, drops_several);
          !damage.empty()) {
        damaged_ = boundary->anchor;
        damage_ = std::move(damage);
        return keep_all(damage_);
      }
    } catch (const Error& error) {
      return keep_all(error.what());
    }
  }
  return {.oldest = boundary->anchor.version, .warning = {}};
}

}  // namespace gradwire::versioning
