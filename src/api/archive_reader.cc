// ArchiveReader of gradwire/frame.h.

#include <algorithm>
#include <mutex>
#include <unordered_map>

#include "api/archive_view.h"
#include "api/frame_access.h"
#include "api/source_header.h"
#include "base/fail.h"
#include "base/near_names.h"
#include "base/threads/parallel.h"
#include "frame/archive.h"
#include "gradwire/frame.h"
#include "stages/entropy/integer_array.h"

namespace gradwire {

struct ArchiveReader::State {
  ByteSpan bytes;
  DecompressOptions options;
  std::uint64_t budget = 0;
  frame::Archive archive;
  std::vector<std::uint8_t> source;
  std::size_t attachments = 0;  ///< without the views
  std::size_t views = 0;        ///< the last of the tensors
  std::unordered_map<std::string_view, std::size_t> by_name;
  mutable api::ScratchPool scratch;
  /// The views of one base follow each other, so keeping the last one decodes it only once.
  mutable std::mutex base_mutex;
  mutable std::optional<std::uint64_t> base_index;
  mutable Tensor base;

  void read_source() {
    if (archive.source == frame::Source::none) return;
    source.resize(static_cast<std::size_t>(archive.source_bytes));
    ByteReader in = archive.source_coded.reader();
    entropy::read_bytes(in, source, "source");
    const std::uint64_t spaces = archive.derived ? in.count("source spaces", 65535) : 0;
    if (archive.source == frame::Source::files)
      attachments = in.count("source attachments", archive.entries.size());
    in.expect_end("source");
    if (!archive.derived) return;
    std::vector<api::SourceTensor> tensors;
    for (std::size_t k = 0; k < archive.entries.size(); ++k) {
      const api::OpenTensor tensor = open(k, UINT64_MAX, false);
      const frame::TensorHeader& header = tensor.header();
      tensors.push_back({archive.entries[k].name, header.dtype, header.dims, header.bytes()});
    }
    source = api::render_safetensors(source, tensors, spaces, budget);
  }

  void list_views() {
    for (; attachments > 0; --attachments, ++views) {
      std::string& name = archive.entries[archive.entries.size() - attachments].name;
      if (!name.starts_with(kViewPrefix)) return;
      name.erase(0, kViewPrefix.size());
    }
  }

  bool is_view(std::uint64_t index) const {
    const std::size_t end = archive.entries.size() - attachments;
    return index < end && index >= end - views;
  }

  api::ArchiveView view(std::size_t index) const {
    const api::ScratchLoan loan(scratch);
    const api::OpenTensor stored = open(index, UINT64_MAX, options.verify);
    if (stored.header().bytes() > api::ArchiveView::kMostDescriptionBytes)
      fail(ErrorKind::corrupt, "view: its description has {} bytes", stored.header().bytes());
    Tensor description;
    stored.restore(description, 1, *loan);
    const std::uint64_t source_index = api::ArchiveView::base_of(description);
    if (source_index >= archive.entries.size() || is_view(source_index))
      fail(ErrorKind::corrupt, "view: its base {} is not a stored entry", source_index);
    return {description, open(source_index, UINT64_MAX, false).header()};
  }

  void read_view(const api::ArchiveView& view, std::uint64_t first, std::span<std::uint8_t> out,
                 int threads) const {
    const std::scoped_lock lock(base_mutex);
    if (base_index != view.base()) {
      base_index.reset();
      const api::ScratchLoan loan(scratch);
      open(view.base(), std::max<std::uint64_t>(out.size(), budget), options.verify)
          .restore(base, threads, *loan);
      base_index = view.base();
    }
    view.gather(base.data, first, out);
  }

  Bytes view_range(const api::ArchiveView& view, std::uint64_t first, std::uint64_t last,
                   int threads) const {
    if (first > last || last > view.elements()) {
      fail(ErrorKind::invalid_argument, "range {}:{} is not within the tensor's {} elements", first,
           last, view.elements());
    }
    const std::uint64_t size = (last - first) * element_size(view.dtype());
    if (size > budget) {
      fail(ErrorKind::limit,
           "view: {} bytes of output are more than the limit of {}; raise max_output to allow it",
           size, budget);
    }
    Bytes out(size);
    read_view(view, first, out, threads);
    return out;
  }

  Tensor restore(std::size_t index, int threads) const {
    if (is_view(index)) {
      const api::ArchiveView found = view(index);
      return {found.dtype(), found.shape(), view_range(found, 0, found.elements(), threads)};
    }
    const api::ScratchLoan loan(scratch);
    Tensor tensor;
    open(index, budget, options.verify).restore(tensor, threads, *loan);
    return tensor;
  }

  void decode(std::size_t index, std::span<std::uint8_t> out, int threads) const {
    if (is_view(index)) {
      const api::ArchiveView found = view(index);
      if (out.size() == found.bytes()) return read_view(found, 0, out, threads);
      fail(ErrorKind::invalid_argument,
           "decompress: the output has {} bytes, but the tensor has {}", out.size(), found.bytes());
    }
    const api::ScratchLoan loan(scratch);
    open(index, std::max<std::uint64_t>(out.size(), budget), options.verify)
        .decode(out, threads, *loan);
  }

  const frame::ArchiveEntry& entry(std::size_t index) const {
    const std::size_t count = archive.entries.size();
    if (index >= count)
      fail(ErrorKind::invalid_argument, "index {} is out of range; the archive has {} tensors",
           index, count);
    return archive.entries[index];
  }

  /// Calls restore(index, threads) for all of a run of tensors: large ones are restored by all
  /// threads, one after the other, small ones by one thread each. Errors name the tensor.
  template <typename Bytes, typename Restore>
  void for_each(std::size_t first, std::size_t count, const Bytes& bytes_of,
                const Restore& restore) const {
    constexpr std::uint64_t kSmallBytes = std::uint64_t{1} << 20;
    const auto restore_named = [&](std::size_t index, int threads) {
      try {
        restore(index, threads);
      } catch (const Error& error) {
        fail(error.kind(), "tensor '{}': {}", archive.entries[index].name, error.what());
      }
    };
    std::vector<std::size_t> small;
    for (std::size_t i = first; i < first + count; ++i) {
      if (options.threads > 1 && bytes_of(i) <= kSmallBytes && !is_view(i)) {
        small.push_back(i);
      } else {
        restore_named(i, options.threads);
      }
    }
    parallel_for(small.size(), options.threads,
                 [&](std::size_t k, std::size_t) { restore_named(small[k], 1); });
  }

  api::OpenTensor open(std::size_t index, std::uint64_t max_output, bool verify) const {
    const frame::ArchiveEntry& entry = this->entry(index);
    const ByteSpan part = bytes.subspan(static_cast<std::size_t>(entry.offset),
                                        static_cast<std::size_t>(entry.length));
    return api::OpenTensor(part,
                           {0, static_cast<std::size_t>(entry.offset), archive.checksums,
                            archive.lossy, archive.delta},
                           max_output, verify);
  }
};

ArchiveReader::ArchiveReader(std::span<const std::uint8_t> frame, const DecompressOptions& options)
    : state_(std::make_unique<State>()) {
  api::check_options(options);
  state_->bytes = frame;
  state_->options = options;
  state_->budget = api::output_budget(options, frame.size());
  state_->archive = frame::read_archive(frame, options.verify);
  frame::Archive& archive = state_->archive;
  if (std::max(archive.source_bytes, archive.directory_bytes) > state_->budget) {
    fail(ErrorKind::limit,
         "source and directory: {} and {} bytes are more than the output limit of {}",
         archive.source_bytes, archive.directory_bytes, state_->budget);
  }
  Bytes directory(static_cast<std::size_t>(archive.directory_bytes));
  ByteReader in = archive.directory_coded.reader();
  entropy::read_bytes(in, directory, "directory");
  in.expect_end("directory");
  frame::read_directory(directory, archive);
  state_->read_source();
  state_->list_views();
  for (std::size_t k = 0; k < size(); ++k) {
    if (!state_->by_name.emplace(name(k), k).second)
      fail(ErrorKind::corrupt, "directory: a view has the name '{}' of a tensor", name(k));
  }
}
ArchiveReader::~ArchiveReader() = default;

SourceKind ArchiveReader::source_kind() const {
  return static_cast<SourceKind>(state_->archive.source);
}
const std::vector<std::uint8_t>& ArchiveReader::source_header() const { return state_->source; }
std::size_t ArchiveReader::size() const { return state_->archive.entries.size() - attachments(); }
std::size_t ArchiveReader::attachments() const { return state_->attachments; }

std::span<const std::uint8_t> ArchiveReader::body(std::size_t index) const {
  const frame::ArchiveEntry& entry = state_->entry(index);
  return state_->bytes.subspan(entry.offset, entry.length);
}

std::size_t ArchiveReader::original(std::size_t index) const {
  return state_->entry(index).alias_of.value_or(index);
}

const std::string& ArchiveReader::name(std::size_t index) const {
  return state_->entry(index).name;
}

std::size_t ArchiveReader::find(std::string_view name) const {
  const auto found = state_->by_name.find(name);
  if (found != state_->by_name.end()) return found->second;
  std::vector<std::string_view> known;
  for (std::size_t k = 0; k < size(); ++k) known.push_back(this->name(k));
  fail(ErrorKind::invalid_argument, "tensor '{}' is not in this archive of {}{}", name,
       known.size(), near_names(name, known));
}

TensorInfo ArchiveReader::info(std::size_t index) const {
  const api::OpenTensor open = state_->open(index, UINT64_MAX, false);
  TensorInfo info = open.describe(state_->archive.entries[index].length, state_->budget);
  if (state_->is_view(index)) {
    const api::ArchiveView view = state_->view(index);
    TensorInfo viewed;
    viewed.dtype = view.dtype();
    viewed.shape = view.shape();
    viewed.elements = view.elements();
    viewed.original_bytes = view.bytes();
    viewed.compressed_bytes = info.compressed_bytes;
    viewed.pipeline = "view";
    viewed.checksums = info.checksums;
    info = std::move(viewed);
  }
  info.name = name(index);
  if (original(index) != index) info.compressed_bytes = 0;
  return info;
}

Tensor ArchiveReader::header(std::size_t index) const {
  if (state_->is_view(index)) {
    const api::ArchiveView view = state_->view(index);
    return {view.dtype(), view.shape(), {}};
  }
  // Callers allocate by the result, so a size out of proportion is checked against the whole body.
  const frame::ArchiveEntry& entry = state_->entry(index);
  frame::TensorHeader peeked = frame::peek_tensor_header(body(index), entry.offset);
  if (peeked.bytes() / 8 <= entry.length) return {peeked.dtype, std::move(peeked.dims), {}};
  const api::OpenTensor open = state_->open(index, UINT64_MAX, false);
  return {open.header().dtype, open.header().dims, {}};
}

Tensor ArchiveReader::tensor(std::size_t index) const {
  return state_->restore(index, state_->options.threads);
}

void ArchiveReader::tensor_into(std::size_t index, std::span<std::uint8_t> out) const {
  state_->decode(index, out, state_->options.threads);
}

std::vector<Tensor> ArchiveReader::tensors() const {
  std::vector<Tensor> all(size());
  std::vector<std::uint64_t> bytes;
  std::uint64_t left = state_->budget;
  for (std::size_t i = 0; i < all.size(); ++i) {
    bytes.push_back(state_->is_view(i) ? state_->view(i).bytes()
                                       : state_->open(i, UINT64_MAX, false).header().bytes());
    if (bytes.back() > left)
      fail(ErrorKind::limit,
           "the tensors take more than the limit of {} bytes; raise max_output to allow it",
           state_->budget);
    left -= bytes.back();
  }
  const auto bytes_of = [&](std::size_t i) { return bytes[i]; };
  state_->for_each(0, all.size(), bytes_of,
                   [&](std::size_t i, int threads) { all[i] = state_->restore(i, threads); });
  return all;
}

void ArchiveReader::tensors_into(std::size_t first,
                                 std::span<const std::span<std::uint8_t>> outs) const {
  if (first > size() || outs.size() > size() - first)
    fail(ErrorKind::invalid_argument, "tensors {} to {} are out of range; the archive has {}",
         first, first + outs.size(), size());
  const auto bytes_of = [&](std::size_t i) { return outs[i - first].size(); };
  state_->for_each(first, outs.size(), bytes_of, [&](std::size_t i, int threads) {
    state_->decode(i, outs[i - first], threads);
  });
}

bool ArchiveReader::needs_reference(std::size_t index) const {
  return state_->open(index, UINT64_MAX, false).is_delta();
}

void ArchiveReader::check_reference(std::size_t index,
                                    std::span<const std::uint8_t> elements) const {
  state_->open(index, UINT64_MAX, state_->options.verify).check_reference(elements);
}

void ArchiveReader::apply(std::size_t index, std::span<std::uint8_t> elements) const {
  if (state_->is_view(index)) return tensor_into(index, elements);
  const DecompressOptions& options = state_->options;
  const std::uint64_t most = std::max<std::uint64_t>(elements.size(), state_->budget);
  const api::ScratchLoan scratch(state_->scratch);
  state_->open(index, most, options.verify).apply(elements, options.threads, *scratch);
}

Tensor ArchiveReader::tensor(std::size_t index, std::span<const std::uint8_t> reference) const {
  if (state_->is_view(index)) return tensor(index);
  const DecompressOptions& options = state_->options;
  const api::ScratchLoan scratch(state_->scratch);
  Tensor tensor;
  const std::uint64_t budget = api::output_budget(options, state_->bytes.size(), reference.size());
  state_->open(index, budget, options.verify)
      .restore_from(reference, tensor, options.threads, *scratch);
  return tensor;
}

std::vector<std::uint8_t> ArchiveReader::range(std::size_t index, std::uint64_t first,
                                               std::uint64_t last) const {
  if (state_->is_view(index)) return state_->view_range(state_->view(index), first, last, 1);
  return state_->open(index, UINT64_MAX, state_->options.verify).range(first, last, state_->budget);
}

}  // namespace gradwire
