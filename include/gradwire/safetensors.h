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

inline constexpr std::size_t kLengthBytes = 8;  ///< They hold the length of the header's text.
inline constexpr std::uint64_t kMaxTextBytes = 100'000'000;  ///< This is the format's own limit.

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

/// The bytes that precede the data of these tensors, even if the format does not allow so many.
std::uint64_t header_size(const std::vector<Entry>& entries);
/// Returns the header for data in the given order. Throws Error(limit) or Error(unsupported) for
/// one that the safetensors library would refuse.
Header make_header(std::vector<Entry> entries, Metadata metadata = {});
/// Puts wider elements first, so that each tensor begins at a multiple of its element's size.
Header make_aligned_header(std::vector<Entry> entries, Metadata metadata);

/// An entry as the header has it, not yet checked against the data.
struct ListedTensor {
  std::string name;
  std::string dtype;
  std::vector<std::uint64_t> shape;
  std::vector<std::uint64_t> offsets;  ///< They are its begin and its end within the data.
  std::uint64_t place = 0;             ///< This byte of the file follows its name.
};

struct Listing {
  std::vector<ListedTensor> tensors;  ///< They are in the order of their data.
  Metadata metadata;
  std::size_t json_bytes = 0;  ///< It counts the padding unless `is_lenient` was set.
};

/// Parses the text of a header. Throws Error(corrupt), naming tensor and byte, for invalid JSON,
/// repeated keys, and missing or mistyped fields. `is_lenient` skips what follows the JSON, and
/// metadata that are no strings.
Listing parse_header(std::string_view text, bool is_lenient = false);

/// Returns nothing if there is no such file or its tensors cannot be listed. The data may be
/// truncated. Throws Error(io) if the file cannot be read.
std::optional<Header> read_header(const std::filesystem::path& path);

}  // namespace gradwire::safetensors
