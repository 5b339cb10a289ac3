// A version of a store, restored from tensors at hand and deltas, or else from an anchor.
#pragma once

#include <deque>
#include <exception>
#include <functional>
#include <map>
#include <set>
#include <vector>

#include "files/versions/local_tensors.h"
#include "files/versions/stored_file.h"
#include "store/continuation.h"

namespace gradwire::files {

/// It fetches no file twice, and avoids those that have turned out unreadable.
class StoredVersion {
 public:
  /// Given the version's frame, the entries that will be read. It may add local files.
  using Needed = std::function<std::set<std::size_t>(const FrameFile&)>;

  /// An earlier version that the reader has in memory.
  struct Held {
    VersionFile version;  ///< Only its number and state count.
    std::shared_ptr<const References> tensors;
    bool is_required = false;  ///< If they differ from it, fail rather than start from an anchor.
  };

  StoredVersion(VersionStore& store, std::uint64_t version, int threads,
                std::optional<Held> held = std::nullopt)
      : index_(&store.index()),
        fetch_(store.fetcher()),
        version_(version),
        threads_(threads),
        held_(std::move(held)) {}
  ~StoredVersion() = default;
  StoredVersion(const StoredVersion&) = delete;
  StoredVersion(StoredVersion&&) = delete;
  StoredVersion& operator=(const StoredVersion&) = delete;
  StoredVersion& operator=(StoredVersion&&) = delete;

  /// Starts from the nearest anchor, or from the held version if that takes fewer bytes. Throws the
  /// first error of a file if no route is left.
  const StoredFile& open();
  /// Opens an archive of all its tensors instead of the store's files.
  void open_copy(VersionFile version, const SharedBytes& copy);
  /// Continues from `local`, which must outlive the reading, if versioning::walk_back() succeeds.
  /// Only the needed entries can be read then.
  ///
  /// A local file in which one tensor is of the previous version is at first assumed to be so as a
  /// whole. It is then read once instead of twice; the delta still checks each tensor's hash.
  const StoredFile& open(LocalTensors& local, const Needed& needed);
  /// Returns false if the error did not come from decoding. Otherwise the next open() does without
  /// the assumption or the file that has caused it.
  bool avoid_cause_of(const Error& error);

  /// The last of the open files, whose entries are the version's.
  const StoredFile& newest() const { return steps_.back().stored; }
  /// Restores a tensor after open(), and opens another route if this one does not lead to it.
  void read(const std::string& name, std::span<std::uint8_t> out);
  /// Promises not to read a tensor again, which may free memory.
  void discard(const std::string& name);

  /// The files that are open, oldest first.
  std::vector<VersionFile> files() const;
  const std::vector<std::string>& unreadable() const { return unreadable_; }

 private:
  /// One file, and where its references come from.
  struct Step : References {
    Step(const Fetch& fetch, const VersionFile& listed, int threads);

    bool has(const std::string& name, DType dtype, std::uint64_t bytes) const override;
    void read(const std::string& name, DType dtype, std::span<std::uint8_t> out) const override;
    bool is_result(const std::string& name) const override { return results.contains(name); }
    bool meet(LocalTensors& local, const versioning::DeltaEntry& entry, std::uint64_t hash,
              bool may_assume);

    VersionFile file;
    StoredFile stored;
    const References* earlier = nullptr;
    const Step* previous = nullptr;  ///< if `earlier` is its file
    bool is_continued = false;
    const LocalTensor* witness = nullptr;  ///< It shows that its file has the previous version.
    std::map<std::string, const LocalTensor*> held;
    std::set<std::string> results;  ///< those of `held` that the delta leads to
  };

  /// Opens the file that precedes the open ones.
  Step& prepend(const VersionFile& file);
  void note_unreadable(const VersionFile& file, const std::exception_ptr& error);

  versioning::Index* index_;
  Fetch fetch_;
  std::uint64_t version_;
  int threads_;
  std::optional<Held> held_;
  bool may_assume_ = true;
  std::map<std::string, SharedBytes> fetched_;
  std::vector<std::string> unreadable_;
  std::exception_ptr first_error_;
  std::deque<Step> steps_;  ///< oldest first
};

}  // namespace gradwire::files
