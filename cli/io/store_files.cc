#include "io/store_files.h"

#include <fmt/format.h>

#include "gradwire/store.h"
#include "io/errors.h"
#include "io/input_bytes.h"
#include "io/output_names.h"

namespace gradwire::cli {

bool is_store_file(const std::filesystem::path& path) {
  namespace fs = std::filesystem;
  const std::string name = path.filename();
  const bool is_version = versioning::is_version_file(name);
  if (!is_version && !(name.starts_with("manifest.") && name.ends_with(".json"))) return false;
  std::error_code error;
  if (!fs::is_regular_file(path, error)) return false;
  const std::string manifest = path.parent_path() / versioning::kManifestName;
  // The manifest of a store that is being unpacked in place comes last.
  if (!stamp_of(manifest)) return is_version && fs::exists(manifest + ".gw", error);
  try {
    return as_text(InputBytes(manifest).bytes()).find("\"gradwire weights\"") != std::string::npos;
  } catch (const Error&) {
    return is_version;  // Without a readable manifest, only the name can tell.
  }
}

bool is_store_file(const Destination& destination) {
  return is_store_file(std::filesystem::path(destination.path)) ||
         (destination.follows_link &&
          is_store_file(std::filesystem::path(canonical_entry(destination.path, true))));
}

void refuse_store_file(const Destination& destination) {
  if (!is_store_file(destination)) return;
  fail(ErrorKind::invalid_argument,
       fmt::format("{} belongs to a version store; write to another place with -o",
                   destination.path));
}

}  // namespace gradwire::cli
