#include "formats/encoder.h"

#include <algorithm>
#include <array>

#include <fmt/format.h>

#include "files/formats/frame_file.h"
#include "formats/file_format.h"
#include "gradwire/delta.h"
#include "gradwire/hash.h"
#include "io/errors.h"
#include "io/progress.h"
#include "io/text.h"

namespace gradwire::cli {
namespace {

class Encoder {
 public:
  Encoder(const Encoding& encoding, OutputFile& output)
      : encoding_(encoding), output_(&output), writer_(encoding.options) {}

  EncodingReport run(const Source& source, const std::string& label) {
    std::uint64_t total = 0;
    for (std::size_t i = 0; i < source.entries(); ++i) total += source.entry(i).bytes();
    Progress progress(label, total);
    Layout layout{.entries = {}, .files = source.files};
    // Views are the last of the tensors, and the first of the archive's attachments.
    const std::size_t stored =
        source.tensors.size() - std::ranges::count_if(source.tensors, &SourceTensor::is_view);
    for (std::size_t i = 0; i < source.entries(); ++i) {
      if (i == stored) {
        encode_batch();
        writer_.begin_attachments();
      }
      const SourceTensor& entry = source.entry(i);
      layout.entries.push_back(entry.layout());
      if (entry.is_block()) {
        layout.entries.back().transform = add_block(entry);
      } else if (entry.is_view()) {
        add_view(entry, i);
      } else if (entry.tie == 0 || !add_alias(source, i)) {
        add_tensor(entry, i);
      }
      if (writer_.size() - output_->size() >= kBatchBytes) {
        writer_.drain(encoded_);
        output_->write(encoded_);
      }
      progress.advance(entry.bytes());
    }
    encode_batch();
    const bool has_layout = source.kind == SourceKind::files;
    writer_.set_source(source.kind, has_layout ? ByteSpan(write_layout(layout)) : source.header);
    Bytes front;
    writer_.finish_drained(front, encoded_);
    output_->write(encoded_);
    output_->prepend(front);

    warn_if_grown(source, label);
    if (const FileFormat format = format_by_name(output_->path()); format != FileFormat::unknown) {
      report(output_->path(),
             fmt::format("warning: this is a .gw file, but is named like {}", format_text(format)));
    }
    const std::uint64_t needed = source.header.size() + full_bytes_;
    if (needed > default_file_limit(output_->size()) ||
        largest_ > default_max_output(output_->size())) {
      report(label, fmt::format("warning: decompressing this will need --max-output {}", needed));
    }
    return report_;
  }

 private:
  /// Enough small tensors to keep all threads busy.
  static constexpr std::uint64_t kBatchBytes = std::uint64_t{8} << 20U;

  void warn_if_grown(const Source& source, const std::string& label) const {
    std::uint64_t file_bytes = 0;
    for (const LayoutFile& file : source.files) {
      if (file.path.empty() && source.files.size() > 1) continue;  // the merged shards
      for (const Segment& segment : file.segments) file_bytes += segment.bytes;
    }
    const SourceTensor* largest = nullptr;
    for (const SourceTensor& tensor : source.tensors) {
      if (tensor.role != SourceTensor::Role::copy || tensor.tie != 0 || tensor.is_view()) continue;
      if (largest == nullptr || tensor.bytes() > largest->bytes()) largest = &tensor;
    }
    if (largest == nullptr || output_->size() <= file_bytes + file_bytes / 10 + 4096) return;
    report(label, fmt::format("warning: the output is larger than the input, because tensors such "
                              "as {} are stored in addition to the bytes that they come from",
                              in_quotes(largest->name)));
  }

  void encode_batch() {
    if (batch_.empty()) return;
    writer_.add(batch_);
    for (const NamedTensor& done : batch_) release_pages(done.tensor.data);
    batch_.clear();
    batch_bytes_ = 0;
  }

  bool load_reference(const SourceTensor& entry) {
    const References* const references = encoding_.references;
    if (references == nullptr || !references->has(entry.name, entry.dtype, entry.bytes()))
      return false;
    reference_.resize(entry.bytes());
    references->read(entry.name, entry.dtype, reference_);
    return true;
  }

  void count(const SourceTensor& entry, bool is_delta) {
    are_deltas_.push_back(is_delta);
    report_.has_deltas = report_.has_deltas || is_delta;
    if (is_delta) return;
    full_bytes_ += entry.bytes();
    largest_ = std::max(largest_, entry.bytes());
  }

  /// An alias of a delta is restored from the reference of its own name, so that must be the same.
  bool add_alias(const Source& source, std::size_t index) {
    const SourceTensor& alias = source.entry(index);
    const std::size_t original = index - alias.tie;
    const bool is_delta = are_deltas_[original];
    if (is_delta) {
      load_reference(source.entry(original));
      const std::uint64_t hash = xxh3_64(reference_);
      if (!load_reference(alias) || xxh3_64(reference_) != hash) return false;
    }
    encode_batch();
    writer_.add_alias(alias.name, original);
    count(alias, is_delta);
    return true;
  }

  void add_view(const SourceTensor& view, std::size_t index) {
    const std::string name = std::string(kViewPrefix) + view.name;
    if (view.tie != 0) {
      writer_.add_alias(name, index - view.tie);
    } else {
      Bytes fields;
      for (const std::uint64_t field : view.description) {
        for (unsigned shift = 0; shift < 64; shift += 8)
          fields.push_back(static_cast<std::uint8_t>(field >> shift));
      }
      const std::array<std::uint64_t, 1> shape = {view.description.size()};
      writer_.add(name, {.dtype = DType::u64, .shape = shape, .data = fields});
    }
    count(view, false);
  }

  void add_tensor(const SourceTensor& tensor, std::size_t index) {
    const auto methods = encoding_.tensor_methods;
    const std::string method = index < methods.size() ? methods[index] : "";
    const TensorView view = tensor.view(scratch_);
    const std::uint64_t elements = tensor.bytes() / element_size(tensor.dtype);
    DeltaReport delta{.elements = elements, .changed = elements};
    if (!method.empty()) {
      encode_batch();
      LossyReport loss;
      writer_.add_lossy(tensor.name, view, method, &loss);
      report_.loss.add(loss);
    } else if (load_reference(tensor)) {
      encode_batch();
      writer_.add_delta(tensor.name, view, reference_, &delta);
    } else {
      ++report_.without_reference;
      batch_.push_back({.name = tensor.name, .tensor = view});
      batch_bytes_ += tensor.bytes();
      const bool is_in_scratch = !tensor.is_plain();
      if (batch_bytes_ >= kBatchBytes || is_in_scratch) encode_batch();
    }
    if (batch_.empty()) release_pages(tensor.data);
    report_.elements += delta.elements;
    report_.changed += delta.changed;
    count(tensor, delta.is_delta);
  }

  /// Takes the smallest of zstd, a delta and the plain bytes.
  Transform add_block(const SourceTensor& block) {
    // Small files never depend on their old version, so a receiver may edit its config.json.
    constexpr std::uint64_t kMinDeltaBytes = 16384;
    encode_batch();
    const CompressOptions& options = encoding_.options;
    const TensorView view = block.view(scratch_);
    const bool has_reference = block.bytes() >= kMinDeltaBytes && load_reference(block);
    const bool is_unchanged = has_reference && reference_ == scratch_;
    if (options.coder != Coder::stored && !is_unchanged) {
      const Bytes frame = zstd_compress(view.data, options.level);
      if (frame.size() < block.bytes() &&
          (!has_reference || frame.size() < compress_delta(view, reference_, options).size())) {
        const std::array<std::uint64_t, 1> shape = {frame.size()};
        writer_.add(block.name, {.dtype = DType::u8, .shape = shape, .data = frame});
        count(block, false);
        return Transform::zstd;
      }
    }
    DeltaReport delta;
    if (has_reference) {
      writer_.add_delta(block.name, view, reference_, &delta);
    } else {
      writer_.add(block.name, view);
    }
    count(block, delta.is_delta);
    return Transform::none;
  }

  Encoding encoding_;
  OutputFile* output_;
  ArchiveWriter writer_;
  EncodingReport report_;
  std::vector<bool> are_deltas_;  ///< by entry
  std::vector<NamedTensor> batch_;
  std::uint64_t batch_bytes_ = 0;
  std::uint64_t full_bytes_ = 0, largest_ = 0;  ///< of the entries that are not deltas
  Bytes scratch_, reference_, encoded_;
};

}  // namespace

EncodingReport write_archive(const Source& source, const Encoding& encoding,
                             const std::string& label, OutputFile& output) {
  return Encoder(encoding, output).run(source, label);
}

std::string size_summary(const std::string& label, std::uint64_t original_bytes,
                         const OutputFile& output) {
  return fmt::format(
      "{} -> {}: {} -> {} bytes, size fraction {}", printable(label), printable(output.path()),
      with_separators(original_bytes), with_separators(output.size()),
      fraction_text(static_cast<double>(output.size()), static_cast<double>(original_bytes)));
}

}  // namespace gradwire::cli
