// A compressed file seen as a list of tensors, be it an archive or the frame of a single tensor.
#pragma once

#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "files/formats/layout.h"
#include "files/formats/references.h"
#include "gradwire/frame.h"

namespace gradwire::files {

/// The name of a tensor that has none in its file.
inline constexpr std::string_view kSingleName = "data";

/// Reads from bytes that the caller keeps. Errors name the tensor.
class FrameFile {
 public:
  /// Throws Error(corrupt) when the bytes are no frame.
  FrameFile(std::span<const std::uint8_t> bytes, const DecompressOptions& options);

  bool is_archive() const { return reader_ != nullptr; }
  /// Raw for a single tensor.
  SourceKind kind() const;
  std::uint64_t compressed_bytes() const { return bytes_.size(); }

  /// Counts tensors and attachments. A zstd block appears as its decompressed bytes.
  std::size_t size() const { return infos_.size(); }
  std::size_t tensor_count() const { return reader_ ? reader_->size() : 1; }
  /// Empty unless the kind is `files`.
  const Layout& layout() const { return layout_; }
  const TensorInfo& info(std::size_t index) const { return infos_[index]; }
  /// Tied tensors have this index in common.
  std::size_t original(std::size_t index) const {
    return reader_ ? reader_->original(index) : index;
  }
  /// An entry's compressed bytes.
  ByteSpan body(std::size_t index) const { return reader_ ? reader_->body(index) : bytes_; }
  bool is_lossy(std::size_t index) const { return infos_[index].pipeline == "lossy"; }
  /// Whether one of the tensors is.
  bool is_lossy() const;
  bool is_delta(std::size_t index) const { return infos_[index].pipeline == "reference"; }
  /// What deltas are restored from; read() refuses them without. They outlive the frame.
  void set_references(const References& references) { references_ = &references; }
  /// The tensor of that name; without a name the only tensor. Throws Error(invalid_argument).
  std::size_t find(const std::optional<std::string>& name) const;
  /// Restores a tensor into memory of exactly its size, which check_budget() has allowed.
  void read(std::size_t index, std::span<std::uint8_t> out) const;
  /// The same with as many tensors as there is memory for, from `first` on: side by side where the
  /// options have threads.
  void read(std::size_t first, std::span<const std::span<std::uint8_t>> outs) const;
  /// As read(), for a delta whose reference is in `out` already.
  void apply(std::size_t index, std::span<std::uint8_t> out) const;
  /// Up to so many bytes of tensors had better be read together; 0: one by one.
  std::size_t bytes_at_once() const {
    constexpr std::size_t kForThreads = std::size_t{8} << 20;
    return options_.threads > 1 ? kForThreads : 0;
  }
  /// The same into a vector, which gets the tensor's size if the budget allows it.
  void read(std::size_t index, std::vector<std::uint8_t>& data) const;
  /// Passes on the bytes of a file of the layout. An entry stays in memory until its last byte.
  void read_file(const LayoutFile& file, const std::function<void(ByteSpan)>& write) const;
  /// Compares the checksum of a delta, which needs no reference.
  void check_delta(std::size_t index) const;
  std::vector<std::uint8_t> range(std::size_t index, std::uint64_t first, std::uint64_t last) const;

  /// What stands before the data in the restored file; made up for an archive without a source.
  std::vector<std::uint8_t> header() const;
  /// Its size. Unlike header(), this works for tensors that safetensors cannot hold.
  std::uint64_t header_bytes() const;
  /// Data of all tensors and attachments.
  std::uint64_t data_bytes() const { return data_bytes_; }
  /// Throws Error(limit) when header and tensors are more bytes than the caller of the program
  /// allows. Deltas do not count: they restore to as much as their references have.
  void check_budget() const;
  /// Throws ReferenceError for a delta that has no reference of its size, as read() does.
  void check_references() const;
  /// Whether reading an entry has thrown, which tells such errors from those of the output.
  bool has_failed() const { return has_failed_; }

 private:
  /// Runs the work; errors name the tensor.
  template <typename Work>
  auto with_name(const std::string& name, Work work) const;
  void list_tensors();
  bool is_zstd(std::size_t index) const { return infos_[index].pipeline == "zstd"; }
  void release(std::size_t index) const { release_pages(body(index)); }
  /// For bytes that are in memory at once.
  void check_budget(std::uint64_t bytes) const;
  void check_limit(std::uint64_t bytes, std::uint64_t default_limit) const;
  void check_reference(std::size_t index) const;
  /// What references call a tensor.
  std::string reference_name(std::size_t index) const;
  void apply_to_reference(std::size_t index, std::span<std::uint8_t> out) const;

  std::span<const std::uint8_t> bytes_;
  DecompressOptions options_;
  std::unique_ptr<ArchiveReader> reader_;
  const References* references_ = nullptr;
  std::vector<TensorInfo> infos_;
  Layout layout_;
  mutable bool has_failed_ = false;
  std::uint64_t data_bytes_ = 0;
  std::uint64_t delta_bytes_ = 0;  ///< as large as their references, so no limit counts them
};

bool looks_like_frame(std::span<const std::uint8_t> bytes);
/// Throws Error(truncated) for what Git leaves in place of a file that it has not downloaded.
void refuse_lfs_pointer(ByteSpan bytes);

/// The kind of the archive that begins with these bytes, of which 32 suffice.
SourceKind peek_source_kind(ByteSpan start);

/// Whether a tensor is lossy, or a delta with an error bound.
bool is_inexact(const FrameFile& frame);

bool holds_folder(const FrameFile& frame);
/// Returns the only file of a layout, or the merged shards of a folder. It may be null.
const LayoutFile* find_main_file(const FrameFile& frame);

/// The frames of a file that is several concatenated ones, or else the whole file.
std::vector<ByteSpan> split_frames(ByteSpan bytes);

/// The limit on a decompressed file without --max-output. Files are written tensor by tensor, so
/// unlike the limit on one tensor it does not depend on the machine's memory.
std::uint64_t default_file_limit(std::uint64_t compressed_bytes);

/// The header of a .safetensors file that holds these tensors one behind the other.
std::vector<std::uint8_t> safetensors_header(std::span<const TensorInfo> tensors);

/// "safetensors", "npy", "raw", "files", "none".
std::string_view source_kind_name(SourceKind kind);

}  // namespace gradwire::files
