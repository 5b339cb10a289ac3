// The header of a .safetensors file.
#pragma once

#include <cstdint>
#include <filesystem>
#include <map>
#include <optional>
#include <string>
#include <vector>

#include "gradwire/dtype.h"

namespace gradwire::safetensors {

using Metadata = std::map<std::string, std::string>;

/// A tensor, with its dtype and shape as safetensors spells them.
struct Entry {
  std::string name;
  std::string dtype;
  std::vector<std::uint64_t> shape;
  std::uint64_t bytes = 0;

  bool operator==(const Entry&) const = default;
};

Entry entry_for(std::string name, DType dtype, std::vector<std::uint64_t> shape);

struct Header {
  std::vector<Entry> entries;  ///< They are in the order of their data.
  Metadata metadata;
  /// All that precedes the data. It is empty if the file's offsets or header length are wrong.
  std::vector<std::uint8_t> bytes;
};

/// Returns the header for data in the given order.
Header make_header(std::vector<Entry> entries, Metadata metadata = {});
/// Puts wider elements first, so that each tensor begins at a multiple of its element's size.
Header make_aligned_header(std::vector<Entry> entries, Metadata metadata);

/// Returns nothing if there is no such file or its tensors cannot be listed. The data may be
/// truncated. Throws Error(io) if the file cannot be opened.
std::optional<Header> read_header(const std::filesystem::path& path);

}  // namespace gradwire::safetensors
