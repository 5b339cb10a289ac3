// A folder of versions of weights: deltas with anchors between, and a manifest that is written
// last. Python's WeightPublisher and WeightSubscriber use the same.
#pragma once

#include <cstdint>
#include <optional>
#include <set>
#include <string>
#include <vector>

#include "files/update/stored_file.h"
#include "gradwire/store.h"
#include "io/input_bytes.h"

namespace gradwire::cli {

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
  /// Maps the files of versions.
  Fetch fetcher() const;

  std::optional<std::string> read(const std::string& name) override;
  void write(const std::string& name, const std::string& content) override;
  void remove(const std::string& name) override;
  std::vector<std::string> names() override;
  bool is_full() override { return is_full_; }
  std::optional<versioning::FileStatus> examine_file(const std::string& name,
                                                     bool may_read) override {
    return versioning::examine_local_file(path(name), may_read);
  }

 private:
  std::string folder_;
  versioning::Index index_;
  bool is_full_ = false;
};

std::set<std::uint64_t> versions_of(const std::vector<VersionFile>& files);

/// Whether a path is a folder that holds versions, with or without their manifest.
bool is_version_store(const std::string& path);

}  // namespace gradwire::cli
