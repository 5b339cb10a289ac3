#include "store/verify_store.h"

#include <algorithm>
#include <map>
#include <optional>
#include <utility>
#include <vector>

#include <fmt/format.h>

#include "gradwire/hash.h"
#include "io/errors.h"
#include "io/text.h"
#include "store/version_store.h"

namespace gradwire::cli {
namespace {

/// One tensor, to which the deltas of successive versions are applied in place.
struct CurrentTensor : References {
  bool has(const std::string& /*name*/, DType wanted, std::uint64_t bytes) const override {
    return dtype == wanted && data.size() == bytes;
  }
  void read(const std::string& /*name*/, DType /*dtype*/,
            std::span<std::uint8_t> /*out*/) const override {}

  std::optional<DType> dtype;
  Bytes data;
};

/// Checks one chain at a time (an anchor and the deltas after it), and that tensor by tensor.
class StoreCheck {
 public:
  StoreCheck(const VersionStore& store, const DecompressOptions& options)
      : store_(store), options_(options) {}

  std::vector<Error> run(std::vector<VersionFile> files) {
    // A version's delta ends one chain, then its anchor starts the next.
    std::ranges::sort(files, {},
                      [](const VersionFile& f) { return std::pair(f.version, !f.base); });
    for (const VersionFile& file : files) {
      try {
        append(file);
      } catch (const Error& error) {
        errors_.push_back(error);
      }
    }
    check_chain();
    for (const std::uint64_t version : versions_of(files)) {
      if (restored_.contains(version)) continue;
      errors_.emplace_back(ErrorKind::corrupt,
                           fmt::format("version {} cannot be restored", version));
    }
    return errors_;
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
    auto stored = std::make_unique<StoredFile>(store_.fetcher(), file, options_.threads);
    stored->frame().set_references(current_);
    if (!file.base) check_chain();
    if (file.base && (chain_.empty() || chain_.back().file.version != *file.base)) return;
    chain_.push_back({file, std::move(stored), {}});
  }

  void check_chain() {
    std::map<std::string, std::map<std::size_t, std::size_t>> indices;  // by name, then by link
    for (std::size_t k = 0; k < chain_.size(); ++k) {
      const FrameFile& frame = chain_[k].stored->frame();
      for (std::size_t i = 0; i < frame.size(); ++i) indices[frame.info(i).name][k] = i;
    }
    for (const auto& [name, by_link] : indices) {
      for (const auto& [k, index] : by_link) {
        if (k == 0 || !by_link.contains(k - 1)) current_.dtype.reset();
        if (k < chain_.size()) check_tensor(k, index);
      }
    }
    for (std::size_t k = 0; k < chain_.size(); ++k) {
      if (versioning::state_hash(std::move(chain_[k].hashes)) == chain_[k].file.state) {
        restored_.insert(chain_[k].file.version);
      } else {
        cut_chain(k, Error(ErrorKind::corrupt, "its tensors differ from those published"));
      }
    }
    chain_.clear();
  }

  void check_tensor(std::size_t k, std::size_t index) {
    const FrameFile& frame = chain_[k].stored->frame();
    try {
      frame.read(index, current_.data);
    } catch (const Error& error) {
      return cut_chain(k, error);
    }
    const TensorInfo& info = frame.info(index);
    current_.dtype = info.dtype;
    if (index >= frame.tensor_count()) return;
    chain_[k].hashes.push_back(
        {info.name, std::string(dtype_name(info.dtype)), info.shape, xxh3_64(current_.data)});
  }

  void cut_chain(std::size_t k, const Error& error) {
    errors_.emplace_back(error.kind(), in_file(chain_[k].file, error.what()));
    chain_.resize(k);
  }

  const VersionStore& store_;
  DecompressOptions options_;
  CurrentTensor current_;
  std::vector<Link> chain_;
  std::set<std::uint64_t> restored_;
  std::vector<Error> errors_;
};

}  // namespace

int verify_store(const std::string& folder, const DecompressOptions& options, bool is_quiet) {
  std::vector<Error> errors;
  std::vector<VersionFile> files;
  const int code = guarded(folder, [&] {
    VersionStore store(folder);
    store.open();
    int attempts = 0;
    do {
      try {
        files = store.index().files();
        errors = StoreCheck(store, options).run(files);
      } catch (const Error& error) {
        errors = {error};
      }
    } while (!errors.empty() && ++attempts < kReadAttempts && store.index().refresh());
  });
  for (const Error& error : errors) report(folder, error.what());
  if (!errors.empty()) return exit_code(errors.front().kind());
  if (code == kExitOk && !is_quiet) {
    print(fmt::format("{}: ok, {} versions, {} files\n", printable(folder),
                      versions_of(files).size(), files.size()));
  }
  return code;
}

}  // namespace gradwire::cli
