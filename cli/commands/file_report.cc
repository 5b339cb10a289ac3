#include "commands/file_report.h"

#include <utility>

#include "formats/unread.h"
#include "io/input_bytes.h"
#include "io/progress.h"

namespace gradwire::cli {
namespace {

ValueReport look_at(const TensorView& tensor) { return {zero_share(tensor), order0_bound(tensor)}; }

}  // namespace

std::uint64_t FileReport::original_bytes() const {
  std::uint64_t sum = source_header_bytes;
  for (const TensorReport& tensor : tensors)
    sum += tensor.is_in_file ? tensor.info.original_bytes : 0;
  return sum;
}

std::optional<ValueReport> FileReport::mean() const {
  ValueReport mean;
  double elements = 0, bytes = 0;
  for (const TensorReport& tensor : tensors) {
    if (!tensor.values) return std::nullopt;
    const auto tensor_elements = static_cast<double>(tensor.info.elements);
    const auto tensor_bytes = static_cast<double>(tensor.info.original_bytes);
    mean.zero_share += tensor.values->zero_share * tensor_elements;
    mean.order0_bound += tensor.values->order0_bound * tensor_bytes;
    elements += tensor_elements;
    bytes += tensor_bytes;
  }
  if (elements == 0) return std::nullopt;
  return ValueReport{mean.zero_share / elements, mean.order0_bound / bytes};
}

ChangeReport FileReport::changes() const {
  ChangeReport sum;
  for (const TensorReport& tensor : tensors) {
    if (!tensor.is_delta) continue;
    ++sum.deltas;
    sum.changed += tensor.info.changed;
    sum.elements += tensor.info.elements;
  }
  return sum;
}

FileReport report_frame(std::span<const std::uint8_t> bytes, const DecompressOptions& options,
                        bool with_values, const std::string& path) {
  const FrameFile frame(bytes, options);
  FileReport report;
  report.kind = frame.kind();
  report.file_bytes = bytes.size();
  report.source_header_bytes = frame.header_bytes();
  Progress progress(shown_input(path), frame.data_bytes());
  std::vector<std::uint8_t> data;
  for (std::size_t i = 0; i < frame.size(); ++i) {
    TensorReport tensor{frame.info(i), std::nullopt, frame.is_delta(i)};
    if (with_values && !tensor.is_delta) {
      frame.read(i, data);
      tensor.values = look_at({tensor.info.dtype, tensor.info.shape, data});
    }
    tensor.is_in_file = frame.kind() != SourceKind::files;
    progress.advance(tensor.info.original_bytes);
    report.tensors.push_back(std::move(tensor));
  }
  for (const LayoutFile& file : frame.layout().files) {
    for (const Segment& segment : file.segments) report.tensors[segment.entry].is_in_file = true;
  }
  return report;
}

FileReport report_source(const Source& source, std::uint64_t file_bytes, bool with_values,
                         const std::string& path) {
  warn_of_unread(source, path);
  Progress progress(shown_input(path), file_bytes);
  FileReport report;
  report.is_compressed = false;
  report.kind = source.kind;
  report.file_bytes = file_bytes;
  report.source_header_bytes = source.header.size();
  Bytes scratch;
  for (std::size_t i = 0; i < source.entries(); ++i) {
    const SourceTensor& tensor = source.entry(i);
    TensorReport entry;
    entry.info.name = tensor.name;
    entry.info.dtype = tensor.dtype;
    entry.info.shape = tensor.shape;
    entry.info.elements = tensor.bytes() / element_size(tensor.dtype);
    entry.info.original_bytes = tensor.bytes();
    if (with_values) entry.values = look_at(tensor.view(scratch));
    entry.is_in_file = tensor.role != SourceTensor::Role::copy;
    release_pages(tensor.data);
    progress.advance(tensor.bytes());
    report.tensors.push_back(std::move(entry));
  }
  return report;
}

}  // namespace gradwire::cli
