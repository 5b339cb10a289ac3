#include "files/formats/frame_file.h"

#include <algorithm>
#include <limits>
#include <map>
#include <utility>

#include <fmt/format.h>

#include "files/formats/cursor.h"
#include "files/io/errors.h"
#include "files/io/text.h"
#include "gradwire/delta.h"
#include "gradwire/hash.h"
#include "gradwire/safetensors.h"

namespace gradwire::files {
namespace {

void check_magic(std::span<const std::uint8_t> bytes) {
  if (looks_like_frame(bytes)) return;
  refuse_lfs_pointer(bytes);
  if (bytes.empty()) fail(ErrorKind::truncated, "is empty, not a gradwire file");
  std::string found;
  for (const std::uint8_t byte : bytes.first(std::min<std::size_t>(bytes.size(), 4))) {
    found += fmt::format(" {:02x}", byte);
  }
  fail(bytes.size() < 4 ? ErrorKind::truncated : ErrorKind::corrupt,
       fmt::format("not a gradwire file: it starts with{} instead of GRDW", found));
}

std::vector<safetensors::Entry> entries_for(std::span<const TensorInfo> tensors) {
  std::vector<safetensors::Entry> entries;
  entries.reserve(tensors.size());
  for (const TensorInfo& tensor : tensors)
    entries.push_back(safetensors::entry_for(tensor.name, tensor.dtype, tensor.shape));
  return entries;
}

}  // namespace

template <typename Work>
auto FrameFile::with_name(const std::string& name, Work work) const {
  try {
    return work();
  } catch (const Error& error) {
    has_failed_ = true;
    const std::string message = error.what();
    if (name.empty() || message.find(in_quotes(name)) != std::string::npos) throw;
    throw Error(error.kind(), fmt::format("tensor {}: {}", in_quotes(name), message));
  }
}

FrameFile::FrameFile(std::span<const std::uint8_t> bytes, const DecompressOptions& options)
    : bytes_(bytes), options_(options) {
  check_magic(bytes);
  if (gradwire::is_archive(bytes)) reader_ = std::make_unique<ArchiveReader>(bytes, options);
  list_tensors();
}

void FrameFile::list_tensors() {
  const std::size_t count = reader_ ? reader_->size() + reader_->attachments() : 1;
  infos_.reserve(count);
  for (std::size_t i = 0; i < count; ++i) {
    infos_.push_back(reader_ ? with_name(reader_->name(i), [&] { return reader_->info(i); })
                             : tensor_info(bytes_));
    release(i);
  }
  if (kind() == SourceKind::files)
    layout_ = read_layout(reader_->source_header(), infos_, tensor_count());
  release_pages(bytes_);
  for (std::size_t i = 0; i < count; ++i) {
    TensorInfo& info = infos_[i];
    if (i < layout_.entries.size() && layout_.entries[i].transform == Transform::zstd) {
      info.pipeline = "zstd";
      info.elements = info.original_bytes = layout_.entries[i].bytes;
      info.shape = {info.elements};
    }
    if (info.original_bytes > std::numeric_limits<std::uint64_t>::max() - data_bytes_) {
      fail(ErrorKind::corrupt,
           fmt::format("tensor {}: the tensors together exceed 2^64 bytes", in_quotes(info.name)));
    }
    data_bytes_ += info.original_bytes;
    if (is_delta(i)) delta_bytes_ += info.original_bytes;
  }
}

SourceKind FrameFile::kind() const { return reader_ ? reader_->source_kind() : SourceKind::raw; }

bool FrameFile::is_lossy() const {
  for (std::size_t i = 0; i < size(); ++i)
    if (is_lossy(i)) return true;
  return false;
}

std::size_t FrameFile::find(const std::optional<std::string>& name) const {
  if (!name) {
    if (tensor_count() == 1) return 0;
    fail(ErrorKind::invalid_argument,
         fmt::format("holds {} tensors; choose one with --tensor (gradwire info lists them)",
                     tensor_count()));
  }
  if (!reader_) {
    fail(ErrorKind::invalid_argument, "holds a single tensor without a name; leave out --tensor");
  }
  return reader_->find(*name);
}

void FrameFile::read(std::size_t index, std::span<std::uint8_t> out) const {
  with_name(info(index).name, [&] {
    if (is_delta(index)) {
      check_reference(index);
      references_->read(reference_name(index), info(index).dtype, out);
      apply_to_reference(index, out);
    } else if (is_zstd(index)) {
      zstd_decompress(reader_->tensor(index).data, out);
    } else if (reader_) {
      reader_->tensor_into(index, out);
    } else {
      decompress_into(bytes_, out, options_);
    }
  });
  release(index);
}

void FrameFile::read(std::size_t first, std::span<const std::span<std::uint8_t>> outs) const {
  bool has_delta = false;
  for (std::size_t i = 0; i < outs.size(); ++i) has_delta |= is_delta(first + i);
  if (reader_ && !has_delta) {
    reader_->tensors_into(first, outs);
    for (std::size_t i = 0; i < outs.size(); ++i) release(first + i);
  } else {
    for (std::size_t i = 0; i < outs.size(); ++i) read(first + i, outs[i]);
  }
}

void FrameFile::apply(std::size_t index, std::span<std::uint8_t> out) const {
  with_name(info(index).name, [&] { apply_to_reference(index, out); });
  release(index);
}

void FrameFile::apply_to_reference(std::size_t index, std::span<std::uint8_t> out) const {
  if (references_->is_result(reference_name(index))) {
    if (xxh3_64(out) == info(index).result_hash) return;
    throw ReferenceError("its local copy has changed while the command was running");
  }
  try {
    if (reader_) {
      reader_->apply(index, out);
    } else {
      apply_delta(bytes_, out, options_);
    }
  } catch (const Error& error) {
    if (error.kind() != ErrorKind::invalid_argument) throw;
    throw ReferenceError(
        fmt::format("tensor {}: {}", in_quotes(reference_name(index)), std::string(error.what())));
  }
}

std::string FrameFile::reference_name(std::size_t index) const {
  return reader_ ? info(index).name : std::string(kSingleName);
}

void FrameFile::check_reference(std::size_t index) const {
  const TensorInfo& tensor = info(index);
  const std::string name = reference_name(index);
  if (references_ == nullptr) {
    fail(ErrorKind::invalid_argument,
         fmt::format(
             "tensor {} is a delta; gradwire apply restores it, given the version that it was "
             "made from",
             in_quotes(name)));
  }
  if (references_->has(name, tensor.dtype, tensor.original_bytes)) return;
  check_delta(index);  // a damaged dtype or shape is not the reference's fault
  throw ReferenceError(fmt::format("there is no tensor {} of {}, {}", in_quotes(name),
                                   dtype_name(tensor.dtype), shape_text(tensor.shape)));
}

void FrameFile::check_references() const {
  for (std::size_t i = 0; i < size(); ++i)
    if (is_delta(i)) check_reference(i);
}

void FrameFile::check_delta(std::size_t index) const {
  DecompressOptions options = options_;
  options.max_output = info(index).original_bytes;  // nothing is restored
  with_name(info(index).name, [&] {
    try {
      if (reader_) {
        reader_->check_reference(index, {});
      } else {
        apply_delta(bytes_, {}, options);
      }
    } catch (const Error& error) {
      // The checksum is compared first, and then no reference of a tensor is empty.
      if (error.kind() != ErrorKind::invalid_argument) throw;
    }
  });
  release(index);
}

void FrameFile::read(std::size_t index, std::vector<std::uint8_t>& data) const {
  with_name(info(index).name, [&] {
    if (is_delta(index)) {
      check_reference(index);
    } else {
      check_budget(info(index).original_bytes);
    }
  });
  data.resize(info(index).original_bytes);
  read(index, std::span(data));
}

void FrameFile::read_file(const LayoutFile& file,
                          const std::function<void(ByteSpan)>& write) const {
  std::map<std::size_t, Bytes> open;
  std::uint64_t open_bytes = 0;
  Bytes spare;
  for (const auto& [index, bytes, offset] : file.segments) {
    if (bytes == 0) continue;
    Bytes& data = open[index];
    if (data.empty()) {
      const TensorInfo& entry = info(index);
      // Beyond one tensor and one block, these are views that share a storage.
      open_bytes += entry.original_bytes;
      if (open.size() > 2) check_budget(open_bytes - std::min(open_bytes, delta_bytes_));
      if (entry.original_bytes > kBlockBytes) data.swap(spare);
      read(index, data);
      to_file_bytes(layout_.entries[index], entry.dtype, entry.shape, data);
    }
    write(ByteSpan(data).subspan(offset, bytes));
    if (offset + bytes < data.size()) continue;
    open_bytes -= info(index).original_bytes;
    if (data.capacity() > spare.capacity()) data.swap(spare);
    open.erase(index);
  }
}

std::vector<std::uint8_t> FrameFile::range(std::size_t index, std::uint64_t first,
                                           std::uint64_t last) const {
  return with_name(info(index).name, [&] {
    check_budget((last - first) * element_size(info(index).dtype));
    return reader_ ? reader_->range(index, first, last)
                   : decompress_range(bytes_, first, last, options_);
  });
}

std::vector<std::uint8_t> FrameFile::header() const {
  if (!reader_ || kind() == SourceKind::files) return {};
  if (kind() == SourceKind::none) return safetensors_header(infos_);
  return reader_->source_header();
}

std::uint64_t FrameFile::header_bytes() const {
  return kind() == SourceKind::none ? safetensors::header_size(entries_for(infos_))
                                    : header().size();
}

void FrameFile::check_budget() const {
  std::uint64_t bytes = header_bytes();
  for (std::size_t i = 0; i < size(); ++i)
    if (!is_delta(i)) bytes += info(i).original_bytes;
  check_limit(bytes, default_file_limit(bytes_.size()));
  for (std::size_t i = 0; i < size(); ++i)
    if (!is_delta(i)) check_budget(info(i).original_bytes);
}

void FrameFile::check_budget(std::uint64_t bytes) const {
  check_limit(bytes, default_max_output(bytes_.size()));
}

bool looks_like_frame(std::span<const std::uint8_t> bytes) {
  return as_text(bytes).starts_with("GRDW");
}

void refuse_lfs_pointer(ByteSpan bytes) {
  constexpr std::size_t kMostBytes = 1024;  // by the specification of Git LFS
  if (bytes.size() < kMostBytes && as_text(bytes).starts_with("version https://git-lfs."))
    fail(ErrorKind::truncated, "is a Git LFS pointer, not the file itself; run git lfs pull");
}

SourceKind peek_source_kind(ByteSpan start) {
  constexpr std::uint64_t kSourceSection = 32;
  Cursor in(start, "archive");
  in.take(8);  // These are the magic, the version and the flags, which the body's length follows.
  in.varint();
  if (in.integer(1) != kSourceSection) return SourceKind::none;
  in.varint();
  return static_cast<SourceKind>(in.integer(1));
}

bool is_inexact(const FrameFile& frame) {
  for (std::size_t i = 0; i < frame.size(); ++i) {
    // Only the description of a delta tells that its values were rounded to a grid.
    if (frame.is_delta(i) && frame.info(i).fractions.find("multiples of") != std::string::npos)
      return true;
  }
  return frame.is_lossy();
}

bool holds_folder(const FrameFile& frame) {
  return std::ranges::any_of(frame.layout().files, &LayoutFile::is_folder);
}

const LayoutFile* find_main_file(const FrameFile& frame) {
  const auto found = std::ranges::find(frame.layout().files, "", &LayoutFile::path);
  return found == frame.layout().files.end() ? nullptr : &*found;
}

std::vector<std::uint8_t> safetensors_header(std::span<const TensorInfo> tensors) {
  return safetensors::make_header(entries_for(tensors)).bytes;
}

std::vector<ByteSpan> split_frames(ByteSpan bytes) {
  std::vector<ByteSpan> frames;
  while (looks_like_frame(bytes)) {
    const std::uint64_t size = frame_size(bytes).value_or(bytes.size());
    if (size >= bytes.size() || !looks_like_frame(bytes.subspan(size))) break;
    frames.push_back(bytes.first(size));
    bytes = bytes.subspan(size);
  }
  frames.push_back(bytes);
  return frames;
}

std::uint64_t default_file_limit(std::uint64_t compressed_bytes) {
  return std::max(default_max_output(compressed_bytes), compressed_bytes * kMaxLosslessRatio);
}

void FrameFile::check_limit(std::uint64_t bytes, std::uint64_t default_limit) const {
  const std::uint64_t budget = options_.max_output > 0 ? options_.max_output : default_limit;
  if (bytes <= budget) return;
  fail(ErrorKind::limit, fmt::format("decompresses to {} bytes, the limit is {}; raise it with "
                                     "--max-output",
                                     with_separators(bytes), with_separators(budget)));
}

std::string_view source_kind_name(SourceKind kind) {
  switch (kind) {
    case SourceKind::none:
      return "none";
    case SourceKind::safetensors:
      return "safetensors";
    case SourceKind::npy:
      return "npy";
    case SourceKind::raw:
      return "raw";
    case SourceKind::files:
      return "files";
  }
  return "unknown";
}

}  // namespace gradwire::files
