#include "store/version_list.h"

#include <fmt/format.h>

#include "io/errors.h"
#include "io/text.h"
#include "store/folder_store.h"

namespace gradwire::cli {

std::vector<ListedVersion> list_versions(const std::string& folder) {
  FolderStore store(folder);
  store.open();
  std::vector<ListedVersion> versions;
  for (const VersionFile& file : store.files()) {
    if (versions.empty() || versions.back().number != file.version) versions.emplace_back();
    ListedVersion& version = versions.back();
    version.number = file.version;
    version.tensor_bytes = file.dense_bytes;
    (file.base ? version.delta_bytes : version.anchor_bytes) = file.bytes;
    if (file.base) version.base = file.base;
  }
  return versions;
}

std::string versions_text(const std::string& folder, const std::vector<ListedVersion>& versions) {
  const auto size_text = [](std::optional<std::uint64_t> bytes) {
    return bytes ? with_separators(*bytes) : "-";
  };
  TextTable table("rrrrr");
  table.add({"version", "bytes", "anchor", "delta", "base"});
  std::uint64_t total = 0;
  for (const ListedVersion& version : versions) {
    total += version.anchor_bytes.value_or(0) + version.delta_bytes.value_or(0);
    table.add({
        std::to_string(version.number),
        with_separators(version.tensor_bytes),
        size_text(version.anchor_bytes),
        size_text(version.delta_bytes),
        version.base ? std::to_string(*version.base) : "-",
    });
  }
  return fmt::format("{}: version store, {} version{} in {} bytes\n{}", printable(folder),
                     versions.size(), versions.size() == 1 ? "" : "s", with_separators(total),
                     table.text());
}

}  // namespace gradwire::cli
