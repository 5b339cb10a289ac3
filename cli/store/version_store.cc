#include "store/version_store.h"

#include <algorithm>
#include <filesystem>
#include <utility>

#include <fmt/format.h>

#include "gradwire/hash.h"
#include "gradwire/safetensors.h"
#include "io/errors.h"
#include "io/output_file.h"
#include "io/text.h"

namespace gradwire::cli {
namespace {

namespace fs = std::filesystem;

bool has_versions(const std::vector<std::string>& names) {
  return std::any_of(names.begin(), names.end(),
                     [](const auto& n) { return versioning::is_version_file(n); });
}

/// A version is restored in full or not at all, so the limit is what the manifest names, plus room
/// for attachments.
DecompressOptions options_for(const VersionFile& file, int threads) {
  DecompressOptions options;
  options.max_output =
      file.dense_bytes + safetensors::kMaxTextBytes + default_file_limit(file.bytes);
  options.threads = threads;
  return options;
}

}  // namespace

std::string VersionStore::path(const std::string& name) const {
  return (fs::path(folder_) / name).string();
}

void VersionStore::open() {
  index_.refresh();
  if (index_.exists()) return;
  fail(ErrorKind::invalid_argument, "is not a version store; gradwire delta --chain creates one");
}

std::optional<std::string> VersionStore::read(const std::string& name) {
  if (!fs::exists(path(name))) return std::nullopt;
  return std::string(as_text(InputBytes(path(name)).bytes()));
}

std::vector<std::string> VersionStore::names() {
  std::vector<std::string> found;
  if (!fs::exists(folder_)) return found;
  for (const fs::directory_entry& entry : fs::directory_iterator(folder_)) {
    found.push_back(entry.path().filename().string());
  }
  return found;
}

void VersionStore::write(const std::string& name, const std::string& content) {
  is_full_ = false;
  try {
    OutputFile output({.path = path(name), .overwrite = true, .is_atomic = true});
    output.write(as_bytes(content));
    output.commit();
  } catch (const DiskFull&) {
    is_full_ = true;
    throw;
  }
}

void VersionStore::remove(const std::string& name) { fs::remove(path(name)); }

std::set<std::uint64_t> versions_of(const std::vector<VersionFile>& files) {
  std::set<std::uint64_t> versions;
  for (const VersionFile& file : files) versions.insert(file.version);
  return versions;
}

std::string file_hash(ByteSpan bytes) {
  return fmt::format("{:016x}", xxh3_64_in_parts(bytes, release_pages));
}

bool is_version_store(const std::string& path) {
  std::error_code error;
  return fs::is_directory(path, error) && has_versions(VersionStore(path).names());
}

FrameReferences::FrameReferences(const FrameFile& frame) : frame_(frame) {
  for (std::size_t i = 0; i < frame.size(); ++i) by_name_.emplace(frame.info(i).name, i);
}

bool FrameReferences::has(const std::string& name, DType dtype, std::uint64_t bytes) const {
  const auto found = by_name_.find(name);
  if (found == by_name_.end()) return false;
  const TensorInfo& info = frame_.info(found->second);
  return info.dtype == dtype && info.original_bytes == bytes;
}

void FrameReferences::read(const std::string& name, DType /*dtype*/,
                           std::span<std::uint8_t> out) const {
  frame_.read(by_name_.at(name), out);
}

StoredFile::StoredFile(const VersionStore& store, const VersionFile& file, int threads) {
  try {
    const std::span<const std::uint8_t> bytes = input_.emplace(store.path(file.name())).bytes();
    if (bytes.size() != file.bytes || file_hash(bytes) != file.hash) file.check(bytes);  // throws
    frame_.emplace(bytes, options_for(file, threads));
    std::uint64_t dense_bytes = 0;
    for (std::size_t i = 0; i < frame_->tensor_count(); ++i)
      dense_bytes += frame_->info(i).original_bytes;
    if (dense_bytes != file.dense_bytes) {
      fail(ErrorKind::corrupt, fmt::format("its tensors take {} bytes, the manifest names {}",
                                           dense_bytes, file.dense_bytes));
    }
  } catch (const Error& error) {
    fail(error.kind(),
         fmt::format("version {}: {}: {}", file.version, file.name(), std::string(error.what())));
  }
}

StoredVersion::StoredVersion(VersionStore& store, std::uint64_t version, int threads) {
  std::vector<std::string> bad;
  std::optional<Error> first;
  const auto next_route = [&] {
    try {
      return store.index().route(version, bad);
    } catch (const Error& gap) {
      throw first ? *first : gap;
    }
  };
  std::vector<VersionFile> route = next_route();
  while (files_.size() < route.size()) {
    const VersionFile& file = route[files_.size()];
    try {
      files_.push_back(std::make_unique<StoredFile>(store, file, threads));
    } catch (const Error& error) {
      if (!first) first = error;
      bad.push_back(file.name());
      files_.clear();
      route = next_route();
    }
  }
  for (std::size_t i = 1; i < files_.size(); ++i) {
    references_.push_back(std::make_unique<FrameReferences>(files_[i - 1]->frame()));
    files_[i]->frame().set_references(*references_.back());
  }
}

}  // namespace gradwire::cli
