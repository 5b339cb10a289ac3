// A version of a store that is restored from local tensors and deltas, without an anchor.
#pragma once

#include <functional>
#include <map>
#include <memory>
#include <vector>

#include "gradwire/continuation.h"
#include "store/local_tensors.h"
#include "store/version_store.h"

namespace gradwire::cli {

class ContinuedVersion {
 public:
  /// Given the version's frame, the entries that will be read. It may add local files.
  using Needed = std::function<std::vector<std::size_t>(const FrameFile&)>;
  /// Opens the same version without assumptions, when one of them has turned out wrong.
  using Fallback = std::function<const References&()>;

  /// Null if versioning::walk_back() fails, or needs a file that cannot be read. `local` must
  /// outlive the result.
  ///
  /// With a fallback, a file in which one tensor is of the previous version is assumed to be so as
  /// a whole. It is then read once instead of twice; the delta still checks each tensor's hash.
  static std::unique_ptr<ContinuedVersion> open(VersionStore& store, std::uint64_t version,
                                                int threads, LocalTensors& local,
                                                const Needed& needed, const Fallback& fallback);

  /// Only the needed entries can be read.
  const FrameFile& frame() const { return steps_.front()->stored.frame(); }
  /// Of the store's files that are used.
  std::uint64_t bytes() const { return bytes_; }

 private:
  /// One delta, and where its references come from.
  struct Step : References {
    Step(const VersionStore& store, const VersionFile& file, int threads);

    bool has(const std::string& /*name*/, DType /*dtype*/, std::uint64_t /*bytes*/) const override {
      return true;
    }
    void read(const std::string& name, DType dtype, std::span<std::uint8_t> out) const override;
    bool is_result(const std::string& name) const override { return results.contains(name); }
    bool recover(const std::string& name, DType dtype, std::span<std::uint8_t> out) const override;
    bool meet(LocalTensors& local, const versioning::DeltaEntry& entry, std::uint64_t hash);

    const SourceTensor* witness = nullptr;  ///< It shows that its file has the previous version.
    StoredFile stored;
    FrameReferences own;  ///< for the step after it
    const Step* earlier = nullptr;
    std::map<std::string, const SourceTensor*> held;
    std::set<std::string> results;  ///< those of `held` that the delta leads to
    Fallback fallback;              ///< only the newest step may have one
  };

  std::vector<std::unique_ptr<Step>> steps_;  ///< newest first
  std::uint64_t bytes_ = 0;
};

}  // namespace gradwire::cli
