// Opens one anchor or delta of a version store.
#pragma once

#include <memory>
#include <string>
#include <unordered_map>

#include "files/formats/frame_file.h"
#include "files/versions/version_store.h"

namespace gradwire::files {

/// This tensor describes nested state. It is no delta, and is not renamed or reported as skipped.
inline constexpr std::string_view kStructureTensor = "gradwire:structure";

/// As versioning::hash_text, without keeping a mapped file in memory.
std::string file_hash(ByteSpan bytes);

/// Its entries are the references of the next delta. Its own deltas need references too.
class StoredFile : public References {
 public:
  /// Compares size and hash with the manifest. Errors name version and file.
  StoredFile(const Fetch& fetch, const VersionFile& file, int threads);

  FrameFile& frame() { return *frame_; }
  const FrameFile& frame() const { return *frame_; }
  bool is_mapped() const { return content_.is_mapped; }
  /// Null if it has no such entry.
  const TensorInfo* find(const std::string& name) const;
  /// Forgets an entry, and frees its bytes if they are private and no tied entry needs them.
  void discard(const std::string& name);
  /// These need an entry of that name. See FrameFile::apply().
  bool is_delta(const std::string& name) const { return frame_->is_delta(by_name_.at(name)); }
  void apply(const std::string& name, std::span<std::uint8_t> out) const {
    frame_->apply(by_name_.at(name), out);
  }
  bool has(const std::string& name, DType dtype, std::uint64_t bytes) const override;
  void read(const std::string& name, DType dtype, std::span<std::uint8_t> out) const override;

 private:
  SharedBytes content_;
  std::unique_ptr<FrameFile> frame_;
  std::unordered_map<std::string, std::size_t> by_name_;
  std::vector<std::size_t> users_;  ///< the names of each body; empty if nothing may be freed
};

/// Puts the version and the file in front of a message.
std::string in_file(const VersionFile& file, const std::string& message);

}  // namespace gradwire::files
