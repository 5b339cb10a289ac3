// Decides which files an update writes, copies and removes.
#pragma once

#include <set>

#include "files/update/model_update.h"
#include "gradwire/checkpoint.h"

namespace gradwire::files {

/// This tensor describes nested state, and is not renamed or reported as skipped.
inline constexpr std::string_view kStructureTensor = "gradwire:structure";

/// The tensors of a version, which are in a file of the store or else in local files.
struct VersionContent {
  VersionContent() = default;
  explicit VersionContent(const FrameFile& stored);

  std::vector<versioning::OfferedTensor> tensors;
  const FrameFile* frame = nullptr;
  std::vector<ByteSpan> local_data;
  /// It is false while the frame's deltas still lack their references.
  bool is_readable = true;
};

struct UpdatePlan {
  versioning::CheckpointPlan files;
  /// For each tensor of the shards that is not kept, its index in the version.
  std::map<std::string, std::size_t> indices;
  std::vector<const LayoutFile*> published;  ///< They are restored byte for byte.
  Folders folders;
  bool is_other_file = false;  ///< UpdateRequest::write_other_file writes the output.

  /// The version's tensors and attachments that are written.
  std::set<std::size_t> entries() const;
};

/// Throws Error(invalid_argument) unless the checkpoint can take the version. The plan for a
/// version that is not readable yet only tells which entries are needed.
UpdatePlan plan_update(const VersionContent& version, const UpdateRequest& request);

/// Returns nothing also for a model with a damaged index or configuration.
std::optional<versioning::LocalModel> intact_model_in(const std::filesystem::path& folder);

}  // namespace gradwire::files
