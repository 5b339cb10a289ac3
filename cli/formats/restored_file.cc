#include "formats/restored_file.h"

#include <algorithm>
#include <filesystem>
#include <span>
#include <utility>
#include <vector>

#include <fmt/format.h>

#include "files/io/weight_names.h"
#include "formats/file_format.h"
#include "formats/npy.h"
#include "formats/source.h"
#include "formats/zip.h"
#include "gradwire/hash.h"
#include "io/errors.h"
#include "io/input_bytes.h"
#include "io/progress.h"
#include "io/text.h"

namespace gradwire::cli {
namespace {

/// Restores a tensor, or as many as had better be read together, into `room`, which grows by them.
/// Returns the first that is left.
std::size_t restore_some(const FrameFile& frame, std::size_t first,
                         std::vector<std::uint8_t>& room) {
  const std::size_t start = room.size();
  std::size_t last = first, bytes = 0;
  do {
    bytes += frame.info(last++).original_bytes;
  } while (last < frame.size() && bytes + frame.info(last).original_bytes <= frame.bytes_at_once());
  room.resize(start + bytes);
  std::vector<std::span<std::uint8_t>> outs;
  std::span<std::uint8_t> left = std::span(room).subspan(start);
  for (std::size_t i = first; i < last; ++i) {
    outs.push_back(left.first(frame.info(i).original_bytes));
    left = left.subspan(outs.back().size());
  }
  frame.read(first, outs);
  return last;
}

void stream(const FrameFile& frame, OutputFile& output, Progress& progress) {
  std::vector<std::uint8_t> data;
  for (std::size_t i = 0; i < frame.size();) {
    data.clear();
    i = restore_some(frame, i, data);
    output.write(data);
    progress.advance(data.size());
  }
}

const LayoutFile& main_file(const FrameFile& frame) {
  if (const LayoutFile* const file = find_main_file(frame)) return *file;
  fail(ErrorKind::invalid_argument,
       "holds a folder that cannot be merged into one file; use gradwire checkout with -o FOLDER/");
}

FileFormat restored_format(const FrameFile& frame) {
  if (frame.kind() == SourceKind::npy) return FileFormat::npy;
  if (frame.kind() != SourceKind::files) return FileFormat::safetensors;
  const std::vector<Segment>& segments = main_file(frame).segments;
  if (segments.empty()) return FileFormat::unknown;
  Bytes start;
  frame.read(segments.front().entry, start);
  return format_by_content(start);
}

[[noreturn]] void refuse_format(std::string_view content, const std::string& path) {
  fail(ErrorKind::invalid_argument,
       fmt::format("holds {} and cannot convert it to a {} file, as the name {} asks; choose "
                   "another -o",
                   content, std::filesystem::path(path).extension().string(), path));
}

/// Whether a raw array is a whole file of that format, as when --dtype was given for one.
bool is_raw_container(const FrameFile& frame, FileFormat format) {
  if (format != FileFormat::torch && format != FileFormat::npz) return false;
  Bytes content;
  frame.read(0, content);
  return format_by_content(content) == format;
}

/// Throws if the name of the output promises a format that the source file does not have.
void check_format(const FrameFile& frame, const std::string& path) {
  if (are_named_alike(path, "")) return;  // the name promises nothing
  const FileFormat own = restored_format(frame);
  if (contradicts_name(own, path)) refuse_format(format_text(own), path);
}

/// `header` precedes the tensors of a source that has no layout. `output` must be empty.
void write_content(const FrameFile& frame, ByteSpan header, OutputFile& output,
                   const std::string& label) {
  Progress progress(label, frame.data_bytes());
  if (frame.kind() == SourceKind::files) {
    frame.read_file(main_file(frame), [&](ByteSpan bytes) {
      output.write(bytes);
      progress.advance(bytes.size());
    });
    if (frame.is_lossy()) update_zip_checksums(output);
  } else {
    output.write(header);
    stream(frame, output, progress);
  }
}

}  // namespace

void print_written(const std::string& path, std::uint64_t bytes, bool is_quiet) {
  if (is_quiet || is_standard_stream(path)) return;
  print(fmt::format("{}: {} bytes\n", printable(path), with_separators(bytes)));
}

Bytes header_for(const std::string& path, TensorInfo tensor) {
  const FileFormat format = format_by_name(path);
  for (const char* const extension : {".csv", ".tsv", ".txt", ".json", ".h5", ".mat", ".pkl"}) {
    if (has_extension(path, extension))
      report(path, "warning: gets raw binary values despite its name; .npy gives a NumPy file");
  }
  if (format == FileFormat::unknown) return {};
  if (format == FileFormat::npy) return npy_header(tensor.dtype, tensor.shape);
  if (format != FileFormat::safetensors) refuse_format("a bare tensor", path);
  if (tensor.name.empty()) tensor.name = kSingleName;
  return safetensors_header({&tensor, 1});
}

void write_restored(const FrameFile& frame, const Destination& destination,
                    const std::string& label, bool is_quiet,
                    const std::function<void(ByteSpan)>& check) {
  frame.check_references();
  frame.check_budget();
  // A file that gets its own extension back is as well named as it ever was.
  const FileFormat wanted = format_by_name(destination.path);
  const bool is_renamed = destination.follows_link && wanted != format_by_name(without_gw(label));
  const bool is_bare = frame.kind() == SourceKind::raw && frame.size() == 1 &&
                       (is_renamed || !frame.is_archive()) && !is_raw_container(frame, wanted);
  if (destination.follows_link && frame.kind() != SourceKind::raw &&
      !are_named_alike(destination.path, without_gw(label)))
    check_format(frame, destination.path);
  const Bytes header = is_bare ? header_for(destination.path, frame.info(0)) : frame.header();
  OutputFile output(destination, terminal());
  write_content(frame, header, output, label);
  if (check) check(output.content());
  output.commit();
  print_written(output.path(), output.size(), is_quiet);
}

void append_restored(const FrameFile& frame, OutputFile& output, const std::string& label) {
  frame.check_references();
  frame.check_budget();
  OutputFile part({.path = "-", .overwrite = true}, terminal());  // only a buffer, without commit()
  write_content(frame, frame.header(), part, label);
  output.write(part.content());
}

bool restores_to(const FrameFile& frame, const Source& source) {
  if (frame.size() != source.entries() || !std::ranges::equal(frame.header(), source.header)) {
    return false;
  }
  std::vector<std::uint8_t> data, scratch;
  for (std::size_t i = 0; i < frame.size(); ++i) {
    const std::span<const std::uint8_t> found = source.entry(i).view(scratch).data;
    if (frame.info(i).original_bytes != found.size()) return false;
    if (frame.is_delta(i)) {
      if (xxh3_64(found) != frame.info(i).result_hash) return false;
    } else {
      frame.read(i, data);
      if (as_text(data) != as_text(found)) return false;
    }
    release_pages(found);
  }
  return true;
}

}  // namespace gradwire::cli
