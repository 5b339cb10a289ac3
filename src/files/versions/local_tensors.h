// The tensors of local files, found by their content, for an update to continue from.
#pragma once

#include <cstdint>
#include <deque>
#include <filesystem>
#include <functional>
#include <map>
#include <optional>
#include <string>

#include "files/formats/frame_file.h"
#include "gradwire/safetensors.h"

namespace gradwire::files {

/// A tensor, or any other part of a file that a delta may start from.
struct LocalTensor {
  std::string name;
  std::uint64_t bytes = 0;
  ByteSpan data;
  /// If set, this collects the elements, and `data` is not used. It may throw Error.
  std::function<void(std::span<std::uint8_t>)> gather = nullptr;
  const void* file = nullptr;
  std::optional<std::uint64_t> known_hash = std::nullopt;

  void copy_to(std::span<std::uint8_t> out) const;
  std::uint64_t hash();
};

/// Returns the tensors of a file in another format than safetensors. It may throw Error.
using LocalParser = std::function<std::vector<LocalTensor>(const std::string& path, ByteSpan)>;

/// Files that are absent or cannot be read add nothing, because the store has everything too.
class LocalTensors {
 public:
  struct File {
    explicit File(const std::string& path) : mapping(path) {}

    Mapping mapping;
    std::deque<LocalTensor> tensors;
    bool is_safetensors = false;              ///< It is a complete one.
    std::vector<safetensors::Entry> entries;  ///< They describe the first of `tensors` then.
  };

  /// `parse` may be null.
  explicit LocalTensors(LocalParser parse) : parse_(std::move(parse)) {}

  /// Returns null if it cannot be read.
  File* add_file(const std::filesystem::path& path);
  /// Adds a file, or the files of a folder that are named like weights.
  void add_model(const std::filesystem::path& path);
  /// Adds an earlier version of a published file. If its format is unknown, it is cut where the
  /// published one has deltas.
  void add_earlier(const std::filesystem::path& path, const FrameFile& frame,
                   const LayoutFile& published);
  /// An entry with this size and XXH3-64 hash, or null. The name only tells where to look first.
  const LocalTensor* find(const std::string& name, std::uint64_t bytes, std::uint64_t hash);
  /// The tensor with this name and size in the file that has `neighbor`, without reading it. Null
  /// if there is none, or if it has been hashed already.
  const LocalTensor* unread_beside(const LocalTensor& neighbor, const std::string& name,
                                   std::uint64_t bytes) const;

 private:
  void add(File& file, LocalTensor tensor);

  LocalParser parse_;
  std::map<std::filesystem::path, File> files_;
  /// The key is the size and the name.
  std::multimap<std::pair<std::uint64_t, std::string>, LocalTensor*> unhashed_;
  /// The key is the size and the hash.
  std::map<std::pair<std::uint64_t, std::uint64_t>, const LocalTensor*> hashed_;
};

}  // namespace gradwire::files
