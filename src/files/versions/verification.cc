#include "files/versions/verification.h"

#include <algorithm>
#include <map>
#include <set>
#include <utility>

#include <fmt/format.h>

#include "files/io/errors.h"
#include "files/io/text.h"
#include "files/versions/stored_file.h"
#include "gradwire/hash.h"

namespace gradwire::files {
namespace {

struct RestoredTensor {
  std::optional<DType> dtype;
  Bytes data;
};

/// One tensor, to which the deltas of successive versions are applied in place.
struct CurrentTensor : References, RestoredTensor {
  bool has(const std::string& /*name*/, DType wanted, std::uint64_t bytes) const override {
    return dtype == wanted && data.size() == bytes;
  }
  void read(const std::string& /*name*/, DType /*dtype*/,
            std::span<std::uint8_t> /*out*/) const override {}
};

/// Checks one chain at a time (an anchor and the deltas after it), and that tensor by tensor.
class StoreCheck {
 public:
  StoreCheck(VersionStore& store, const DecompressOptions& options)
      : store_(&store), options_(options) {}

  std::vector<Error> run() {
    std::vector<VersionFile> files = store_->files();
    // A version's delta ends one chain, then its anchor starts the next.
    std::ranges::sort(files, {},
                      [](const VersionFile& f) { return std::pair(f.version, !f.base); });
    for (const VersionFile& file : files) {
      try {
        append(file);
      } catch (const Error& error) {
        errors_.emplace_back(file, error);
      }
    }
    check_chain();
    for (const VersionFile& file : files) {
      if (!restored_.insert(file.version).second) continue;
      const std::string text = fmt::format("version {} cannot be restored", file.version);
      errors_.emplace_back(file, Error(ErrorKind::corrupt, text));
    }
    // Versions that a writer has removed meanwhile are not damaged.
    std::set<std::pair<std::string, std::string>> listed;
    for (const VersionFile& file : store_->files()) listed.emplace(file.name(), file.state);
    std::vector<Error> problems;
    for (const auto& [file, error] : errors_) {
      if (listed.contains({file.name(), file.state})) problems.push_back(error);
    }
    return problems;
  }

 private:
  struct Link {
    VersionFile file;
    std::unique_ptr<StoredFile> stored;
    std::vector<versioning::HashedTensor> hashes;
  };

  void append(const VersionFile& file) {
    if (!file.base && options_.max_output > 0 && file.dense_bytes > options_.max_output) {
      fail(ErrorKind::limit, fmt::format("version {} has {} bytes, more than --max-output",
                                         file.version, with_separators(file.dense_bytes)));
    }
    auto stored = std::make_unique<StoredFile>(store_->fetcher(), file, options_.threads);
    stored->frame().set_references(current_);
    if (!file.base) check_chain();
    if (file.base && file.base != (chain_.empty() ? kept_version_ : chain_.back().file.version))
      return;
    if (!stored->is_mapped()) held_bytes_ += file.bytes;
    chain_.push_back({.file = file, .stored = std::move(stored), .hashes = {}});
    if (held_bytes_ > file.dense_bytes) check_chain(true);
  }

  /// With `keeps_last`, later deltas can go on from the last version.
  void check_chain(bool keeps_last = false) {
    const std::size_t length = chain_.size();
    RestoredTensor& current = current_;
    std::map<std::string, RestoredTensor> before = std::exchange(kept_, {});
    std::map<std::string, std::map<std::size_t, std::size_t>> indices;  // by name, then by link
    for (std::size_t k = 0; k < chain_.size(); ++k) {
      const FrameFile& frame = chain_[k].stored->frame();
      for (std::size_t i = 0; i < frame.size(); ++i) indices[frame.info(i).name][k] = i;
    }
    for (const auto& [name, by_link] : indices) {
      for (const auto& [k, index] : by_link) {
        if (k == 0 || !by_link.contains(k - 1)) current_.dtype.reset();
        if (k == 0 && before.contains(name)) current = std::move(before.at(name));
        if (k < chain_.size()) check_tensor(k, index);
        if (keeps_last && k + 1 == length) kept_[name] = std::exchange(current, {});
      }
    }
    for (std::size_t k = 0; k < chain_.size(); ++k) {
      if (versioning::state_hash(std::move(chain_[k].hashes)) == chain_[k].file.state) {
        restored_.insert(chain_[k].file.version);
      } else {
        cut_chain(k, Error(ErrorKind::corrupt, "its tensors differ from those published"));
      }
    }
    kept_version_.reset();
    if (keeps_last && chain_.size() == length) kept_version_ = chain_.back().file.version;
    chain_.clear();
    held_bytes_ = 0;
  }

  void check_tensor(std::size_t k, std::size_t index) {
    const FrameFile& frame = chain_[k].stored->frame();
    try {
      frame.read(index, current_.data);
    } catch (const Error& error) {
      cut_chain(k, error);
      return;
    }
    const TensorInfo& info = frame.info(index);
    current_.dtype = info.dtype;
    if (index >= frame.tensor_count()) return;
    chain_[k].hashes.push_back({
        .name = info.name,
        .dtype = std::string(dtype_name(info.dtype)),
        .shape = info.shape,
        .hash = xxh3_64(current_.data),
    });
  }

  void cut_chain(std::size_t k, const Error& error) {
    errors_.emplace_back(chain_[k].file,
                         Error(error.kind(), in_file(chain_[k].file, error.what())));
    chain_.resize(k);
  }

  VersionStore* store_;
  DecompressOptions options_;
  CurrentTensor current_;
  std::vector<Link> chain_;
  std::uint64_t held_bytes_ = 0;  ///< of its files that are not mapped
  std::optional<std::uint64_t> kept_version_;
  std::map<std::string, RestoredTensor> kept_;  ///< its tensors
  std::set<std::uint64_t> restored_;
  std::vector<std::pair<VersionFile, Error>> errors_;
};

}  // namespace

std::vector<Error> verify_store(VersionStore& store, const DecompressOptions& options) {
  return StoreCheck(store, options).run();
}

}  // namespace gradwire::files
