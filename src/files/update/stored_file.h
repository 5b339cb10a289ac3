// Opens one anchor or delta of a version store.
#pragma once

#include <functional>
#include <memory>
#include <string>
#include <unordered_map>

#include "files/formats/frame_file.h"
#include "gradwire/store.h"

namespace gradwire::files {

using versioning::VersionFile;

/// The content of a file, which stays in memory as long as `owner` lives.
struct SharedBytes {
  ByteSpan bytes;
  std::shared_ptr<const void> owner;
};

/// Reads the named file of a store. It throws Error if that is missing or unreadable.
using Fetch = std::function<SharedBytes(const std::string& name)>;

/// As versioning::hash_text, without keeping a mapped file in memory.
std::string file_hash(ByteSpan bytes);

/// Its entries are the references of the next delta. Its own deltas need references too.
class StoredFile : public References {
 public:
  /// Compares size and hash with the manifest. Errors name version and file.
  StoredFile(const Fetch& fetch, const VersionFile& file, int threads);

  FrameFile& frame() { return *frame_; }
  const FrameFile& frame() const { return *frame_; }
  bool has(const std::string& name, DType dtype, std::uint64_t bytes) const override;
  void read(const std::string& name, DType dtype, std::span<std::uint8_t> out) const override;

 private:
  SharedBytes content_;
  std::unique_ptr<FrameFile> frame_;
  std::unordered_map<std::string, std::size_t> by_name_;
};

/// Puts the version and the file in front of a message.
std::string in_file(const VersionFile& file, const std::string& message);

}  // namespace gradwire::files
