// A folder as the source of one archive.
#pragma once

#include <vector>

#include "formats/source.h"
#include "formats/tensor_files.h"

namespace gradwire::cli {

/// Its tensors are the model's weights, which subscribers receive; the rest of the folder is
/// attached. Its main file is the .safetensors shards merged into one, with the metadata of the
/// first that has any. Given a single file and no folder, it is that file. It points into `files`.
class MergedSource {
 public:
  /// Throws Error if a file of weights has tensors that cannot be read.
  MergedSource(const TensorFiles& files, const std::vector<const TensorFile*>& weights,
               const Folders& folders);
  const Source& source() const { return source_; }

 private:
  /// Appends the entries of `part` and returns its file. Weights are named with `weight_prefix`;
  /// without one, the part's tensors become attachments.
  LayoutFile add(const Source& part, const std::string& path,
                 const std::optional<std::string>& weight_prefix);
  void add_main_file(const std::vector<const TensorFile*>& shards);

  std::size_t weight_count_ = 0;
  Bytes header_;
  Source source_;
};

}  // namespace gradwire::cli
