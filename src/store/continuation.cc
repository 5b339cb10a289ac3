#include "store/continuation.h"

#include <algorithm>
#include <set>

#include "gradwire/error.h"

namespace gradwire::versioning {
namespace {

std::uint64_t bytes_from_anchor(Index& index, std::uint64_t version,
                                const std::vector<std::string>& without) try {
  std::uint64_t bytes = 0;
  for (const VersionFile& file : index.route(version, without)) bytes += file.bytes;
  return bytes;
} catch (const Error&) {
  return UINT64_MAX;
}

}  // namespace

bool walk_back(Index& index, std::uint64_t version, const std::vector<std::string>& without,
               const std::function<std::vector<DeltaEntry>(const VersionFile&)>& open,
               const std::function<bool(const DeltaEntry&, std::uint64_t)>& meet) {
  std::set<std::pair<std::string, std::uint64_t>> wanted;
  std::optional<std::uint64_t> limit;  // Finding it may read older pages of the manifest.
  std::uint64_t bytes = 0;
  for (auto file = index.delta_of(version); file; file = index.delta_of(file->base.value_or(0))) {
    const bool is_newest = wanted.empty();
    if (!is_newest && !limit) limit = bytes_from_anchor(index, version, without);
    bytes += file->bytes;
    if (bytes > limit.value_or(UINT64_MAX) || std::ranges::count(without, file->name()) > 0) break;
    decltype(wanted) unresolved;
    for (const DeltaEntry& entry : open(*file)) {
      const bool is_wanted = is_newest || wanted.erase({entry.name, entry.bytes}) > 0;
      if (is_wanted && entry.needs_reference && !meet(entry, entry.reference_hash) &&
          !(is_newest && meet(entry, entry.result_hash)))
        unresolved.emplace(entry.name, entry.bytes);
    }
    if (!wanted.empty()) break;  // A later delta needs a tensor that this file lacks.
    if (unresolved.empty()) return true;
    wanted.swap(unresolved);
  }
  return false;
}

}  // namespace gradwire::versioning
