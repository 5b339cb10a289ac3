// The index of a version store: which files make up a version, which to read to restore one, and
// which may be removed. Callers read and write the version files themselves.
// The format and the writer protocol are in docs/spec/store-format.md.
#pragma once

#include <cstdint>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <vector>

namespace gradwire::versioning {

inline constexpr std::string_view kManifestName = "manifest.json";
/// Exists while a FolderLock is held, and after its holder was killed.
inline constexpr std::string_view kLockName = ".writer.lock";

/// The manifest's entry for one anchor or delta archive.
struct VersionFile {
  std::uint64_t version = 0;
  std::optional<std::uint64_t> base;  ///< the version that a delta applies to; none for an anchor
  std::uint64_t bytes = 0;
  std::string hash;               ///< hash_text() of the file
  std::uint64_t dense_bytes = 0;  ///< uncompressed size of its tensors
  std::string state;              ///< state_hash() of the version
  std::string tag;                ///< empty, or a unique_tag() that is part of the name

  std::string name() const;
  /// Throws Error(truncated | corrupt) unless this is the content that was published.
  void check(std::span<const std::uint8_t> content) const;
  bool operator==(const VersionFile&) const = default;
};

struct HashedTensor {
  std::string name, dtype;
  std::vector<std::uint64_t> shape;
  std::uint64_t hash = 0;  ///< XXH3-64 of the elements
};

/// Identifies a set of tensors, whatever their order.
std::string state_hash(std::vector<HashedTensor> tensors);
/// XXH3-64 as 16 hexadecimal digits.
std::string hash_text(std::span<const std::uint8_t> bytes);
/// 16 random hexadecimal digits.
std::string unique_tag();
bool is_version_file(std::string_view name);

/// What is known about a file that exists. Pruning compares it with the manifest.
struct FileStatus {
  std::optional<std::uint64_t> bytes;
  std::optional<std::string> hash;  ///< hash_text() of the content
};

/// Implements Storage::examine_file for a folder, in constant memory. Throws Error(io).
std::optional<FileStatus> examine_local_file(const std::string& path, bool may_read);

/// Where the manifest and the version files live. Exceptions pass through Index unchanged.
class Storage {
 public:
  Storage() = default;
  virtual ~Storage() = default;
  Storage(const Storage&) = delete;
  Storage(Storage&&) = delete;
  Storage& operator=(const Storage&) = delete;
  Storage& operator=(Storage&&) = delete;

  /// Returns nothing if the file does not exist.
  virtual std::optional<std::string> read(const std::string& name) = 0;
  /// Creates or replaces a file atomically.
  virtual void write(const std::string& name, const std::string& content) = 0;
  /// A missing file is no error.
  virtual void remove(const std::string& name) = 0;
  virtual std::vector<std::string> names() = 0;
  /// Whether the last write failed for lack of space.
  virtual bool is_full() { return false; }
  /// Compare-and-swap. The default is atomic only while the caller holds a lock.
  virtual bool replace(const std::string& name, const std::optional<std::string>& expected,
                       const std::string& content) {
    if (read(name) != expected) return false;
    write(name, content);
    return true;
  }
  /// Called before versions are dropped; returns nothing if the file does not exist. The default
  /// calls read() if `may_read`, and otherwise names(). A remote storage should override it and
  /// return only the size.
  virtual std::optional<FileStatus> examine_file(const std::string& name, bool may_read);
};

/// How to write the next version.
struct Plan {
  std::uint64_t version = 0;
  std::optional<std::uint64_t> base;  ///< the version to encode a delta against
  bool needs_anchor = true;           ///< write an anchor even if there is a delta
  std::string tag;                    ///< for its files; set when it replaces other versions
};

/// A snapshot of a store's manifest, whose older pages are read on demand. Any member may throw
/// Error(corrupt | unsupported) for a manifest that it cannot read. One thread at a time.
class Index {
 public:
  /// Empty until refresh(). The storage must outlive the index.
  explicit Index(Storage& storage);
  ~Index();
  Index(const Index&) = delete;
  Index(Index&&) = delete;
  Index& operator=(const Index&) = delete;
  Index& operator=(Index&&) = delete;

  /// Reads the manifest and returns whether it changed. A reader that fails should try again if so.
  bool refresh();
  /// Whether there is a manifest.
  bool exists() const;
  /// A file of the newest version.
  std::optional<VersionFile> newest() const;
  /// A file of the given version, or of the newest. Throws Error(invalid_argument) if it is absent.
  VersionFile find(std::optional<std::uint64_t> version);
  /// The delta of a version, if the store has one.
  std::optional<VersionFile> delta_of(std::uint64_t version);
  /// The number of versions from this one on, which rewinding to it replaces.
  std::size_t count_from(std::uint64_t version);
  /// All files, by ascending version.
  std::vector<VersionFile> files();
  /// The files to apply, in order, to restore a version: from the nearest anchor, or from `held` if
  /// that takes fewer bytes and has not been replaced. Avoids the files named in `without`.
  /// Throws Error(corrupt) if no path is left.
  std::vector<VersionFile> route(std::uint64_t version, const std::vector<std::string>& without,
                                 const std::optional<VersionFile>& held = std::nullopt);

  /// Starts publishing `version` (default: the newest + 1) after a refresh(), and creates the
  /// manifest of a new store. Throws Error(invalid_argument) unless the version is above the
  /// newest or `rewind` is set.
  Plan plan(std::optional<std::uint64_t> version, std::uint64_t anchor_every, bool rewind);
  /// Lists the files of the planned version, which the caller has written. Removes the versions
  /// that it replaces and, given `keep`, those that the last `keep` do not need. Returns false, and
  /// removes `added`, if another writer changed the manifest first. Ignores `keep` while the anchor
  /// that would become the oldest is damaged, or examining it throws Error.
  [[nodiscard]] bool commit(const std::vector<VersionFile>& added,
                            std::optional<std::uint64_t> keep = std::nullopt);
  /// Refreshes, then removes what the last `keep` versions do not need and what killed writers
  /// left, also if the storage is full. Returns the number of files removed. If the anchor that
  /// would become the oldest is damaged, the older versions that readers need instead stay.
  std::size_t prune(std::uint64_t keep);
  /// Describes the damage that the last commit() or prune() has found; empty if there was none.
  std::string warning() const;

 private:
  struct State;
  std::unique_ptr<State> state_;
};

/// Excludes other writers of a folder, from before refresh() until after commit() or prune(). The
/// operating system releases the lock of a killed process.
class FolderLock {
 public:
  /// The folder must exist. Waits for another writer, and throws Error(io) if that takes too long.
  explicit FolderLock(const std::string& folder, double timeout_seconds = 60);
  ~FolderLock() { release(); }
  FolderLock(const FolderLock&) = delete;
  FolderLock(FolderLock&&) = delete;
  FolderLock& operator=(const FolderLock&) = delete;
  FolderLock& operator=(FolderLock&&) = delete;

  /// False on a file system without locks, where a writer must give its files a unique_tag().
  bool is_held() const { return descriptor_ >= 0; }
  void release() noexcept;

 private:
  std::string path_;
  int descriptor_ = -1;
};

}  // namespace gradwire::versioning
