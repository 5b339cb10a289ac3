// The files that gradwire compresses, taken apart into tensors and other bytes.
#pragma once

#include <cstdint>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "files/formats/frame_file.h"
#include "files/io/text.h"
#include "formats/parser.h"
#include "gradwire/error.h"
#include "gradwire/frame.h"
#include "io/paths.h"
#include "library.h"

namespace gradwire::cli {

/// The format allows no more; a tensor with more is stored with one dimension.
inline constexpr std::size_t kMostDimensions = 32;

/// Longer names from pickles and zip files are cut.
inline constexpr std::size_t kMaxKeyBytes = 512;

/// A tensor in the bytes of its file.
struct SourceTensor {
  std::string name;
  DType dtype = DType::u8;
  std::vector<std::uint64_t> shape;
  std::span<const std::uint8_t> data;
  bool is_big_endian = false;
  /// Set instead of `data` for a block: bytes from between the tensors, concatenated.
  std::vector<ByteSpan> pieces = {};
  /// If not empty, the parts of `data` that are the tensor's own; others lie in between.
  std::vector<ByteSpan> runs = {};

  /// Where the elements are once a stream is inflated, from the first to the last.
  struct Extent {
    std::uint64_t offset = 0;
    std::uint64_t bytes = 0;
    std::uint32_t crc = 0;  ///< of all that the stream holds
  };
  /// If set, `data` is a deflate stream. Except in a copy, it holds `prefix` and the elements.
  std::optional<Extent> inflated = std::nullopt;
  Bytes prefix = {};

  /// Empty if the elements are in row-major order.
  Dimensions strides = {};

  enum class Role {
    tensor,
    copy,     ///< no part of the file, whose other entries hold its elements once more
    padding,  ///< the rest of a storage that has views; it becomes an attachment
  };
  Role role = Role::tensor;
  /// If not 0, the entry so many places earlier is the same view of the same bytes.
  std::size_t tie = 0;
  /// If not empty, the archive has this instead of the elements of a copy (format.md 8.3).
  Dimensions description = {};
  /// What Parser::legacy adds to the name of a tensor with strides.
  std::string_view legacy_suffix = {};

  /// The file gives the size of an element but not its type.
  bool is_dtype_assumed = false;
  /// NumPy's name for the array's type, if the tensor is listed as flat bytes.
  std::string numpy_type = {};

  bool is_block() const { return !pieces.empty(); }
  bool is_view() const { return !description.empty(); }
  bool is_deflated() const { return inflated.has_value(); }
  /// Whether `data` holds the elements as they are.
  bool is_plain() const {
    return !is_block() && !is_big_endian && !is_deflated() && strides.empty() && runs.empty();
  }
  /// The bytes of the file that it stands for.
  std::span<const ByteSpan> places() const { return runs.empty() ? std::span(&data, 1) : runs; }
  std::uint64_t bytes() const;
  /// How to get the file's bytes back from the elements.
  LayoutEntry layout() const;
  /// Writes the elements, little-endian and row-major, to bytes() bytes of memory.
  void copy_to(std::span<std::uint8_t> out) const;
  /// The elements where they are if that is possible, else in `scratch`.
  TensorView view(Bytes& scratch) const;
};

/// As a writer takes them; only for plain tensors.
std::vector<NamedTensor> named(std::span<const SourceTensor> tensors);

/// A file taken apart. Its bytes are `header`, then the data of `tensors` in their order; or, for
/// the kind `files`, what `files` says.
struct Source {
  SourceKind kind = SourceKind::none;
  std::span<const std::uint8_t> header;
  std::vector<SourceTensor> tensors;
  std::vector<SourceTensor> attachments = {};
  std::vector<LayoutFile> files = {};
  std::vector<Error> unread = {};  ///< as in Contents
  std::vector<std::string> notes = {};

  /// Entries are the tensors, then the attachments.
  std::size_t entries() const { return tensors.size() + attachments.size(); }
  const SourceTensor& entry(std::size_t index) const {
    return index < tensors.size() ? tensors[index] : attachments[index - tensors.size()];
  }
};

/// What a parser finds in a file.
struct Contents {
  std::vector<SourceTensor> tensors = {};
  /// Every part that is kept as plain bytes although it may hold data. The kind is `unsupported`
  /// for what is no tensor, such as an array of objects, `limit` for a sound tensor that cannot be
  /// listed, and `corrupt` or `truncated` for damage.
  std::vector<Error> unread = {};
  /// Where the tensors differ from what the file's own loader would give.
  std::vector<std::string> notes = {};
};

/// A source of kind `files` for a file that holds these tensors anywhere within `bytes`. Makes
/// names unique.
Source interleaved(ByteSpan bytes, Contents contents);

/// How to read a file that says nothing about itself.
struct RawLayout {
  std::optional<DType> dtype;
  std::optional<std::vector<std::uint64_t>> shape;  ///< absent: one dimension
};

/// Whether --dtype makes a raw array of it whatever its content: true for arguments other than
/// folders, .safetensors and .npy files.
bool may_be_raw(const InputFile& file);

/// When the deflated arrays of a zip file count as tensors.
enum class Inflate {
  never,      ///< for lossy methods: other values would deflate to another size
  if_useful,  ///< if the file can be recreated from them, and does not grow
  required,   ///< for subscribers; as copies if the file cannot be recreated from them
  always,     ///< for a file that is only read, which saves the slow test
};

/// Takes a file apart by its extension, or else as raw data if a dtype is given, or else by its
/// first bytes; a file of no known format has no tensors. The result points into `bytes`. Throws
/// Error, naming tensor and byte, for a damaged .safetensors or .npy file.
Source read_source(const InputFile& file, ByteSpan bytes, const RawLayout& raw, Inflate inflate,
                   Parser parser = Parser::current);

/// The same for each format.
Source read_safetensors(std::span<const std::uint8_t> bytes);
/// Takes one array or several in a row. Throws Error if the first cannot be read.
Contents read_npy(std::span<const std::uint8_t> bytes);
/// The array in the deflate stream of a .npy file of `size` bytes.
SourceTensor read_deflated_npy(ByteSpan stream, std::uint64_t size);
Source read_raw(std::span<const std::uint8_t> bytes, DType dtype,
                const std::optional<std::vector<std::uint64_t>>& shape);

/// Looks at the first bytes only.
bool looks_like_safetensors(std::span<const std::uint8_t> bytes);
bool looks_like_npy(std::span<const std::uint8_t> bytes);

/// The product of the dimensions times `factor`, or nothing when it does not fit 62 bits.
std::optional<std::uint64_t> checked_product(std::span<const std::uint64_t> shape,
                                             std::uint64_t factor);

}  // namespace gradwire::cli
