// Look into frames, and many tensors in one frame: archives (.gw files, batches).
#pragma once

#include <cstdint>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include "gradwire/compress.h"

namespace gradwire {

struct LossyReport;  // gradwire/lossy.h
struct DeltaReport;  // gradwire/delta.h

/// What stands in a tensor's frame, and what was chosen in each stage.
struct TensorInfo {
  std::string name;
  DType dtype = DType::f32;
  std::vector<std::uint64_t> shape;
  std::uint64_t elements = 0;
  std::uint64_t original_bytes = 0;
  std::uint64_t compressed_bytes = 0;
  /// Such as "scaled", "hybrid_huffman", "cascade", "lossy", "reference" (a delta) or "view"
  std::string pipeline;
  std::string prediction;  ///< such as "rows+columns/2", "mean+previous", "taps(a=1)"
  std::string signs;       ///< "raw", "rank_one", "tap", "guess"; of a lossy one "in values"
  /// "none", "in-band", "map", "rows", "columns", joined by +; of a lossy one how what is sent is
  /// told from what is not, such as "gaps, 1 % kept"
  std::string zeros;
  /// Such as "7 of 23 bits", "counted"; of a lossy one its values, such as "levels 7, buckets of
  /// 512"; of a delta "5.2 % changed" and, where it may be off, on what grid
  std::string fractions;
  /// Such as "huffman dynamic pairs"; of a lossy one whether its values are "coded" or "stored"
  std::string tables;
  /// Constant chunks of a delta are those in which nothing changed.
  std::uint64_t chunks = 0, constant_chunks = 0, stored_chunks = 0;
  bool checksums = false;
  // Of a delta: elements whose bits differ from the reference's, and XXH3-64 of its bytes and of
  // the tensor's.
  std::uint64_t changed = 0, reference_hash = 0, result_hash = 0;
};

/// Reads headers only. Throws as decompress does.
TensorInfo tensor_info(std::span<const std::uint8_t> frame);

/// Size of the frame that starts here, from its first bytes; nullopt when more bytes are needed to
/// tell. Throws Error(corrupt) when this is no frame.
std::optional<std::uint64_t> frame_size(std::span<const std::uint8_t> start);

/// True if the frame is an archive (many tensors), false for a single tensor.
bool is_archive(std::span<const std::uint8_t> frame);

/// Restore elements first .. last-1 (row-major order) only; decodes the chunks that hold them, of a
/// lossy tensor all of it.
std::vector<std::uint8_t> decompress_range(std::span<const std::uint8_t> frame, std::uint64_t first,
                                           std::uint64_t last,
                                           const DecompressOptions& options = {});

/// Order-0 bound: entropy of the exponents + signs and fractions, as a share of the size (for float
/// dtypes; for others the entropy of the byte planes). Reference for `info`.
double order0_bound(const TensorView& tensor);

/// Share of elements whose bits are all zero.
double zero_share(const TensorView& tensor);

/// An upper bound on original over compressed size for lossless frames with checksums.
inline constexpr std::uint64_t kMaxLosslessRatio = 53248;

/// The output limit that applies to an input of this size when `max_output` is 0:
/// kMaxLosslessRatio times the input, capped at half of the memory that the process may use, but
/// never less than 1 GiB or 64 times the input. A delta may always be as large as its reference.
std::uint64_t default_max_output(std::uint64_t input_bytes) noexcept;

/// What the source of an archive was (docs/spec/format.md 8).
enum class SourceKind : std::uint8_t { none = 0, safetensors = 1, npy = 2, raw = 3, files = 5 };

/// A tensor of an archive; somebody else owns both.
struct NamedTensor {
  std::string_view name;
  TensorView tensor;
};

/// Builds an archive frame, tensor by tensor, in the order of their data.
class ArchiveWriter {
 public:
  explicit ArchiveWriter(const CompressOptions& options = {});
  ~ArchiveWriter();
  /// The bytes that the source file has before its data.
  void set_source(SourceKind kind, std::span<const std::uint8_t> header);
  /// Throws Error(invalid_argument) for a name used before.
  void add(std::string_view name, const TensorView& tensor);
  /// The same for several, in their order; quicker where there are threads, as small ones need no
  /// copies. Throws as above; the archive then has some of them and is good for nothing else.
  void add(std::span<const NamedTensor> tensors);
  /// The same by a lossy method. Tensors of other types than f32, bf16 and f16, empty ones, and
  /// those that the method sends exactly go by the options. The name is what random draws depend
  /// on. Throws as compress_lossy does, naming the tensor.
  void add_lossy(std::string_view name, const TensorView& tensor, std::string_view spec,
                 LossyReport* report = nullptr);
  /// The same given a reference: the elements of a tensor of the same dtype and shape, most often
  /// that of the same name in an earlier version. error: as compress_delta has it, but that tensors
  /// of other types than floats go exactly. Throws as compress_delta does.
  void add_delta(std::string_view name, const TensorView& tensor,
                 std::span<const std::uint8_t> reference, DeltaReport* report = nullptr,
                 double error = 0);
  /// Adds another name for the tensor that was added as number `index`, counted from 0, without
  /// storing it again. If that is a delta, the references of both names must be equal.
  void add_alias(std::string_view name, std::size_t index);
  /// Tensors added from now on are attachments: data that rebuild the source files, which readers
  /// do not list. The source must be of kind `files` when the archive is finished.
  void begin_attachments();
  /// Streaming: replaces `bodies` by the bytes encoded since the last call, which the writer then
  /// forgets. Such an archive must be ended with finish_drained().
  void drain(std::vector<std::uint8_t>& bodies);
  /// The archive is `front`, then everything drained, then `back`. The writer is then as new.
  void finish_drained(std::vector<std::uint8_t>& front, std::vector<std::uint8_t>& back);
  /// Compressed bytes so far, for progress; without the last small tensors, of which several
  /// threads encode some at once.
  std::uint64_t size() const;
  /// The archive. The writer is then as new, with the options it was made with.
  std::vector<std::uint8_t> finish();
  /// The same in place of what `frame` held; its memory is used for the next archive, so that a
  /// loop over steps of the same tensors allocates little.
  void finish_into(std::vector<std::uint8_t>& frame);

 private:
  struct State;
  std::unique_ptr<State> state_;
};

/// The first attachments of an archive are views if their names start with this. ArchiveReader
/// lists them as tensors, and reads them out of another entry (docs/spec/format.md 8.3).
inline constexpr std::string_view kViewPrefix = "gradwire:view:";

/// Reads an archive that stays in the caller's memory (a mapped file will do). Thread-safe for
/// reading.
class ArchiveReader {
 public:
  explicit ArchiveReader(std::span<const std::uint8_t> frame,
                         const DecompressOptions& options = {});
  ~ArchiveReader();
  SourceKind source_kind() const;
  const std::vector<std::uint8_t>& source_header() const;
  std::size_t size() const;                          ///< number of tensors
  const std::string& name(std::size_t index) const;  ///< in the order of their data
  std::size_t find(
      std::string_view name) const;  ///< Error(invalid_argument) with near names when absent
  /// For an alias, the index of the tensor whose body it shares; otherwise `index`.
  std::size_t original(std::size_t index) const;
  /// Attachments (see ArchiveWriter) have the indices from size() on.
  std::size_t attachments() const;
  /// A tensor's compressed bytes within the frame, for prefetching or releasing mapped pages.
  std::span<const std::uint8_t> body(std::size_t index) const;
  TensorInfo info(std::size_t index) const;  ///< headers only
  Tensor header(std::size_t index) const;    ///< dtype and shape without data; cheaper than info
  Tensor tensor(std::size_t index) const;
  void tensor_into(std::size_t index, std::span<std::uint8_t> out) const;
  /// All tensors, which together have to keep to max_output; small ones side by side where there
  /// are threads. Errors name the tensor.
  std::vector<Tensor> tensors() const;
  /// The same into memory: those from `first` on, one into each of `outs`.
  void tensors_into(std::size_t first, std::span<const std::span<std::uint8_t>> outs) const;
  // Of an archive of deltas, as gradwire/delta.h says; tensors that need no reference take any.
  bool needs_reference(std::size_t index) const;  ///< reads the tensor's header only
  /// Throws Error(invalid_argument) for elements that the tensor's delta was not made from.
  void check_reference(std::size_t index, std::span<const std::uint8_t> elements) const;
  void apply(std::size_t index, std::span<std::uint8_t> elements) const;
  Tensor tensor(std::size_t index, std::span<const std::uint8_t> reference) const;
  std::vector<std::uint8_t> range(std::size_t index, std::uint64_t first, std::uint64_t last) const;

 private:
  struct State;
  std::unique_ptr<State> state_;
};

}  // namespace gradwire
