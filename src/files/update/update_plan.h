// Decides which files an update writes, copies and removes.
#pragma once

#include <set>

#include "files/io/text.h"
#include "files/update/model_update.h"
#include "gradwire/checkpoint.h"
#include "store/side_files.h"

namespace gradwire::files {

using versioning::intact_model_in;

inline bool is_checkpoint(const UpdateRequest& request) {
  const std::string& path = request.output.native();
  return request.is_folder || has_extension(path, ".safetensors") || has_extension(path, ".sft");
}

/// The tensors of a version, which are in a file of the store or else in local files.
struct VersionContent {
  std::vector<versioning::OfferedTensor> tensors;
  const FrameFile* frame = nullptr;
  std::vector<LocalTensor*> local;
  bool is_readable = true;  ///< It is false while the frame's deltas lack their references.
};

struct UpdatePlan : versioning::CheckpointPlan {
  std::map<std::string, std::size_t> indices;  ///< of the shards' tensors in the version
  std::vector<const LayoutFile*> published;    ///< They are restored byte for byte.
  Folders folders;
  bool is_other_file = false;  ///< UpdateRequest::write_other_file writes the output.

  /// The version's tensors and attachments that are written.
  std::set<std::size_t> entries() const;
};

/// Throws Error(invalid_argument) unless the checkpoint can take the version. The plan for a
/// version that is not readable yet only tells which entries are needed.
UpdatePlan plan_update(const VersionContent& version, const UpdateRequest& request);

}  // namespace gradwire::files
