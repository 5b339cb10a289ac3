// A folder of versions of weights: deltas with anchors between, and a manifest that is written
// last. Python's WeightPublisher and WeightSubscriber use the same.
#pragma once

#include <cstdint>
#include <memory>
#include <optional>
#include <set>
#include <span>
#include <string>
#include <unordered_map>
#include <vector>

#include "formats/frame_file.h"
#include "formats/references.h"
#include "gradwire/store.h"
#include "io/input_bytes.h"

namespace gradwire::cli {

using versioning::VersionFile;

/// How often a reader starts over because a writer changed the store under it.
inline constexpr int kReadAttempts = 8;

/// One writer at a time, any number of readers meanwhile.
class VersionStore : public versioning::Storage {
 public:
  explicit VersionStore(std::string folder) : folder_(std::move(folder)), index_(*this) {}

  std::string path(const std::string& name) const;
  versioning::Index& index() { return index_; }
  /// Reads the manifest. Throws Error(invalid_argument) if the folder is not a store.
  void open();

  std::optional<std::string> read(const std::string& name) override;
  void write(const std::string& name, const std::string& content) override;
  void remove(const std::string& name) override;
  std::vector<std::string> names() override;
  bool is_full() override { return is_full_; }

 private:
  std::string folder_;
  versioning::Index index_;
  bool is_full_ = false;
};

std::set<std::uint64_t> versions_of(const std::vector<VersionFile>& files);

/// As versioning::hash_text, without keeping a mapped file in memory.
std::string file_hash(ByteSpan bytes);

/// Whether a path is a folder that holds versions, with or without their manifest.
bool is_version_store(const std::string& path);

/// The tensors of a frame as references of another one's.
class FrameReferences : public References {
 public:
  explicit FrameReferences(const FrameFile& frame);
  bool has(const std::string& name, DType dtype, std::uint64_t bytes) const override;
  void read(const std::string& name, DType dtype, std::span<std::uint8_t> out) const override;

 private:
  const FrameFile& frame_;
  std::unordered_map<std::string, std::size_t> by_name_;
};

/// An open file of a store. Its deltas need references, as those of any frame.
class StoredFile {
 public:
  /// Compares size and hash with the manifest. Errors name version and file.
  StoredFile(const VersionStore& store, const VersionFile& file, int threads);
  FrameFile& frame() { return *frame_; }
  const FrameFile& frame() const { return *frame_; }

 private:
  std::optional<InputBytes> input_;
  std::optional<FrameFile> frame_;
};

/// A version that can be read from the store alone.
class StoredVersion {
 public:
  /// Starts from the nearest anchor, and goes round those that cannot be read. Throws
  /// the first error of a file where there is no way round.
  StoredVersion(VersionStore& store, std::uint64_t version, int threads);
  const FrameFile& frame() const { return files_.back()->frame(); }

 private:
  std::vector<std::unique_ptr<StoredFile>> files_;
  std::vector<std::unique_ptr<FrameReferences>> references_;
};

}  // namespace gradwire::cli
