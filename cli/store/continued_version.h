// A version of a store that is restored from local tensors and deltas, without an anchor.
#pragma once

#include <functional>
#include <map>
#include <memory>
#include <vector>

#include "store/local_tensors.h"
#include "store/version_store.h"

namespace gradwire::cli {

class ContinuedVersion {
 public:
  /// Given the version's frame, the entries that will be read. It may add local files.
  using Needed = std::function<std::vector<std::size_t>(const FrameFile&)>;
  /// Opens the same version without assumptions, when one of them has turned out wrong.
  using Fallback = std::function<const References&()>;

  /// Walks back through the deltas until each needed entry meets a local tensor with the hash that
  /// a delta starts from or leads to. Null if that would read more than starting from an anchor, or
  /// needs a file that cannot be read. `local` must outlive the result.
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

    StoredFile stored;
    FrameReferences own;  ///< for the step after it
    const Step* earlier = nullptr;
    std::map<std::string, const SourceTensor*> held;
    std::set<std::string> results;  ///< those of `held` that the delta leads to
    Fallback fallback;              ///< only the newest step may have one
  };

  /// Sizes by name.
  using Wanted = std::map<std::string, std::uint64_t>;

  /// Removes what the step can restore without an earlier one. Throws Error if it lacks a tensor.
  static void resolve(Step& step, LocalTensors& local, Wanted& wanted);

  std::vector<std::unique_ptr<Step>> steps_;  ///< newest first
  std::uint64_t bytes_ = 0;
};

}  // namespace gradwire::cli
