#include "formats/source.h"

#include <algorithm>
#include <map>
#include <string_view>
#include <tuple>
#include <unordered_set>

#include <fmt/format.h>

#include "files/formats/deflate.h"
#include "files/io/weight_names.h"
#include "formats/coverage.h"
#include "formats/safetensors_write.h"
#include "formats/signatures.h"
#include "formats/torch.h"
#include "gradwire/compress.h"
#include "io/errors.h"
#include "io/input_bytes.h"
#include "io/text.h"

namespace gradwire::cli {

using std::string_literals::operator""s;

std::optional<std::uint64_t> checked_product(std::span<const std::uint64_t> shape,
                                             std::uint64_t factor) {
  constexpr std::uint64_t kLimit = (std::uint64_t{1} << 62) - 1;
  if (std::find(shape.begin(), shape.end(), 0U) != shape.end()) return 0;
  std::uint64_t product = factor;
  for (const std::uint64_t dimension : shape) {
    if (product > kLimit / dimension) return std::nullopt;
    product *= dimension;
  }
  return product;
}

Source read_raw(std::span<const std::uint8_t> bytes, DType dtype,
                const std::optional<std::vector<std::uint64_t>>& shape) {
  const std::uint64_t size = element_size(dtype);
  if (!shape && bytes.size() % size != 0) {
    fail(ErrorKind::invalid_argument,
         fmt::format("{} bytes are not a whole number of {} elements of {} bytes", bytes.size(),
                     dtype_name(dtype), size));
  }
  SourceTensor tensor{std::string(kSingleName), dtype, {bytes.size() / size}, bytes};
  if (shape) {
    tensor.shape = *shape;
    const std::optional<std::uint64_t> wanted = checked_product(*shape, size);
    if (wanted != bytes.size()) {
      fail(ErrorKind::invalid_argument,
           fmt::format("{} elements of {} take {} bytes, the input has {}", shape_text(*shape),
                       dtype_name(dtype), wanted ? std::to_string(*wanted) : "too many"s,
                       bytes.size()));
    }
  }
  return {SourceKind::raw, {}, {std::move(tensor)}};
}

std::vector<NamedTensor> named(std::span<const SourceTensor> tensors) {
  std::vector<NamedTensor> all;
  all.reserve(tensors.size());
  for (const SourceTensor& tensor : tensors)
    all.push_back({tensor.name, {tensor.dtype, tensor.shape, tensor.data}});
  return all;
}

namespace {

void inflate_elements(const SourceTensor& tensor, std::span<std::uint8_t> out) {
  Bytes skipped(tensor.inflated->offset);
  inflate_into(tensor.data, skipped, out);
}

/// Decides for a whole file, so that a reader of the archive never gets only some of its arrays.
bool is_worth_inflating(const Contents& contents) {
  constexpr std::uint64_t kFrameOverhead = 64;
  std::uint64_t before = 0, after = 0;
  Bytes scratch;
  for (const SourceTensor& tensor : contents.tensors) {
    if (!tensor.is_deflated() || tensor.role == SourceTensor::Role::copy) continue;
    before += tensor.data.size() + kFrameOverhead;
    const TensorView view = tensor.view(scratch);
    Bytes frame = compress(view);
    // The file must not grow at levels 0 and 1 either, which ignore repeated values.
    if (tensor_info(frame).pipeline == "repeats") frame = compress(view, {.level = 1});
    after += frame.size();
  }
  return after <= before;
}

bool can_be_deflated_again(const SourceTensor& tensor) {
  if (!tensor.is_deflated() || tensor.role == SourceTensor::Role::copy) return true;
  Bytes content(tensor.prefix.size() + tensor.bytes());
  inflate_into(tensor.data, content, {});
  if (crc32_of(content) != tensor.inflated->crc)
    fail(ErrorKind::corrupt,
         fmt::format("the zip member of {} is damaged", in_quotes(tensor.name)));
  const ByteSpan elements = ByteSpan(content).subspan(tensor.prefix.size());
  const bool is_same = as_text(deflated(tensor.prefix, elements)) == as_text(tensor.data);
  release_pages(tensor.data);
  return is_same;
}

Contents read_zip(ByteSpan bytes, Inflate inflate, Parser parser) {
  Contents contents = zip_contents(bytes, parser);
  std::vector<SourceTensor>& tensors = contents.tensors;
  if (inflate == Inflate::always) return contents;
  if (inflate == Inflate::required) {
    std::erase_if(tensors, [](const SourceTensor& t) {
      return t.role == SourceTensor::Role::padding && !can_be_deflated_again(t);
    });
    for (SourceTensor& tensor : tensors) {
      if (tensor.role == SourceTensor::Role::tensor && !can_be_deflated_again(tensor))
        tensor.role = SourceTensor::Role::copy;
    }
    return contents;
  }
  if (inflate == Inflate::if_useful && is_worth_inflating(contents) &&
      std::ranges::all_of(tensors, can_be_deflated_again))
    return contents;
  if (std::erase_if(tensors, [](const SourceTensor& t) { return t.is_deflated(); }) > 0) {
    contents.unread.emplace_back(ErrorKind::limit,
                                 "its deflated arrays are not listed as tensors; use numpy.savez, "
                                 "not savez_compressed, and do not zip a torch.save file again");
  }
  return contents;
}

/// NumPy writes the one-byte types of ml_dtypes alike, so --dtype may tell which one it is.
/// `--dtype u8` also lists a complex64 array as flat bytes, like the other complex types.
void settle_assumed_dtypes(const RawLayout& raw, Contents& contents) {
  for (SourceTensor& tensor : contents.tensors) {
    if (tensor.dtype == DType::c64 && raw.dtype == DType::u8) {
      tensor.shape = {tensor.bytes()};
      tensor.dtype = DType::u8;
    }
    if (!tensor.is_dtype_assumed) continue;
    if (raw.dtype && element_size(*raw.dtype) == 1) {
      tensor.dtype = *raw.dtype;
      continue;
    }
    contents.notes.push_back(
        fmt::format("the header of {} names no type, so f8_e4m3 is assumed; for a .npy file, "
                    "--dtype chooses f8_e4m3, f8_e4m3fnuz, f8_e5m2fnuz, f8_e8m0 or u8",
                    in_quotes(tensor.name)));
  }
}

void note_replaced_dtypes(Contents& contents) {
  for (const SourceTensor& tensor : contents.tensors) {
    if (tensor.numpy_type.empty()) continue;
    contents.notes.push_back(fmt::format(
        "{} has NumPy's type {}, so it is listed as flat bytes; the file keeps its type",
        in_quotes(tensor.name), in_quotes(tensor.numpy_type)));
  }
}

void restore_legacy_names(std::vector<SourceTensor>& tensors) {
  std::erase_if(tensors, [](const SourceTensor& t) { return t.role == SourceTensor::Role::copy; });
  for (SourceTensor& tensor : tensors) {
    tensor.role = SourceTensor::Role::tensor;
    tensor.strides.clear();
    const std::size_t tail = tensor.name.ends_with(kComplexSuffix) ? kComplexSuffix.size() : 0;
    tensor.name.insert(tensor.name.size() - tail, tensor.legacy_suffix);
  }
}

/// Appends the copies to the source's tensors. A few bytes can describe an enormous view, so those
/// that are not tied must stay in proportion to the file.
void add_copies(std::vector<SourceTensor> copies, std::uint64_t file_bytes, Source& source) {
  const auto view_of = [](const SourceTensor& t) {
    return std::tuple(t.data.data(), t.inflated ? t.inflated->offset : 0, t.dtype, t.shape,
                      t.strides);
  };
  if (copies.empty()) return;
  std::map<decltype(view_of(copies.front())), std::size_t> first;
  for (std::size_t i = 0; i < source.tensors.size(); ++i)
    first.emplace(view_of(source.tensors[i]), i);
  std::uint64_t room = 4 * file_bytes + (std::uint64_t{64} << 20U);
  for (SourceTensor& copy : copies) {
    if (const auto same = first.find(view_of(copy)); same != first.end()) {
      copy.tie = source.tensors.size() - same->second;
    } else if (copy.is_view() || copy.bytes() <= room) {
      room -= copy.is_view() ? 0 : copy.bytes();
      first.emplace(view_of(copy), source.tensors.size());
    } else {
      source.unread.emplace_back(
          ErrorKind::limit, fmt::format("tensor {} is not listed: it is a view that is far larger "
                                        "than the file",
                                        in_quotes(copy.name)));
      continue;
    }
    source.tensors.push_back(std::move(copy));
  }
}

}  // namespace

std::uint64_t SourceTensor::bytes() const {
  return is_plain() ? data.size() : checked_product(shape, element_size(dtype)).value();
}

LayoutEntry SourceTensor::layout() const {
  LayoutEntry entry{Transform::none, bytes(), 0, {}};
  if (role == Role::copy) return entry;
  if (is_big_endian) entry.transform = Transform::byte_swap;
  if (is_deflated()) {
    entry = {is_big_endian ? Transform::swap_and_deflate : Transform::deflate, data.size(),
             crc32_of(data), prefix};
  }
  const Dimensions axes = axes_in_memory_order(strides);
  if (!std::ranges::is_sorted(axes)) entry.axes = axes;
  return entry;
}

void SourceTensor::copy_to(std::span<std::uint8_t> out) const {
  if (!strides.empty()) {
    Bytes elements(is_deflated() ? inflated->bytes : 0);
    if (is_deflated()) inflate_elements(*this, elements);
    gather(is_deflated() ? elements : data, shape, strides, element_size(dtype), out);
    release_pages(data);
  } else if (is_deflated()) {
    inflate_elements(*this, out);
  } else {
    concatenate(is_block() ? std::span(pieces) : places(), out);
  }
  if (is_big_endian) swap_bytes(out, dtype);
}

TensorView SourceTensor::view(Bytes& scratch) const {
  if (is_plain()) return {dtype, shape, data};
  scratch.resize(bytes());
  copy_to(scratch);
  return {dtype, shape, scratch};
}

Source interleaved(ByteSpan bytes, Contents contents) {
  using Role = SourceTensor::Role;
  Source source{SourceKind::files, {}, {}, {}, {}, std::move(contents.unread)};
  source.notes = std::move(contents.notes);
  std::unordered_set<std::string> names;
  const auto unique = [&](std::string name) {
    while (!names.insert(name).second) name += fmt::format("#{}", names.size());
    return name;
  };
  const auto give_name = [&](SourceTensor& tensor) {
    const std::string wanted = valid_utf8(tensor.name);
    tensor.name = unique(wanted);
    if (tensor.name == wanted) return;
    source.notes.push_back(fmt::format("several tensors have the name {}, so one is listed as {}",
                                       in_quotes(wanted), in_quotes(tensor.name)));
  };
  std::vector<SourceTensor> parts, copies;
  for (SourceTensor& tensor : contents.tensors)
    (tensor.role == Role::copy ? copies : parts).push_back(std::move(tensor));
  std::ranges::stable_sort(parts, {}, [](const SourceTensor& t) { return t.data.data(); });
  std::vector<std::tuple<ByteSpan, Role, std::size_t>> order;  // a list, and the index in it
  Coverage coverage;
  for (SourceTensor& tensor : parts) {
    if (!coverage.claim(tensor.places())) {
      source.unread.emplace_back(ErrorKind::corrupt,
                                 fmt::format("tensor {} overlaps another", in_quotes(tensor.name)));
      continue;
    }
    give_name(tensor);
    std::vector<SourceTensor>& list =
        tensor.role == Role::padding ? source.attachments : source.tensors;
    for (const ByteSpan run : tensor.places()) order.emplace_back(run, tensor.role, list.size());
    list.push_back(std::move(tensor));
  }
  std::ranges::stable_sort(order, {}, [](const auto& place) {
    return std::pair(std::get<ByteSpan>(place).data(), std::get<ByteSpan>(place).size());
  });
  for (SourceTensor& copy : copies) give_name(copy);
  add_copies(std::move(copies), bytes.size(), source);

  std::vector<Segment>& segments = source.files.emplace_back().segments;
  std::vector<SourceTensor>& blocks = source.attachments;
  const std::size_t paddings = blocks.size();
  const auto add_gap = [&](ByteSpan gap) {
    while (!gap.empty()) {
      if (blocks.size() == paddings || blocks.back().bytes() == kBlockBytes) {
        blocks.push_back(
            {unique(fmt::format("#bytes{}", blocks.size() - paddings)), DType::u8, {0}, {}});
      }
      const auto count = std::min<std::uint64_t>(gap.size(), kBlockBytes - blocks.back().bytes());
      blocks.back().pieces.push_back(gap.first(count));
      blocks.back().shape.front() += count;
      segments.push_back({source.entries() - 1, count});
      gap = gap.subspan(count);
    }
  };
  const std::uint8_t* end = bytes.data();
  for (const auto& [data, role, index] : order) {
    const std::size_t entry = index + (role == Role::padding ? source.tensors.size() : 0);
    add_gap({end, data.data()});
    segments.push_back({entry, data.size()});
    end = data.data() + data.size();
  }
  add_gap({end, bytes.data() + bytes.size()});
  return source;
}

bool may_be_raw(const InputFile& file) {
  return file.is_named && !file.path.ends_with(".safetensors") && !file.path.ends_with(".npy");
}

namespace {

Source parse_source(const InputFile& file, ByteSpan bytes, const RawLayout& raw, Inflate inflate,
                    Parser parser) {
  const bool is_npy = has_extension(file.path, ".npy");
  // numpy.memmap and tofile write no header, whatever the file is called.
  const bool lacks_header = is_npy && !looks_like_npy(bytes);
  const bool is_raw = raw.dtype && (may_be_raw(file) || (file.is_named && lacks_header));
  const bool is_safetensors = has_extension(file.path, ".safetensors");
  if (is_raw || is_npy || is_safetensors) refuse_lfs_pointer(bytes);
  if (is_raw) return read_raw(bytes, *raw.dtype, raw.shape);
  // macOS keeps the extended attributes of NAME in ._NAME on foreign file systems.
  if (as_text(bytes).starts_with("\0\5\26\7"s) && file.path.find("._") != std::string::npos)
    return interleaved(bytes, {});
  if (is_safetensors) return read_safetensors(bytes);
  if (!is_npy && file.is_named && looks_like_frame(bytes)) {
    fail(ErrorKind::invalid_argument, "is already a gradwire file");
  }
  // The kinds npy and safetensors get their extension on decompression, which would rename a file
  // in a folder.
  const bool may_have_kind = is_npy || file.is_named;
  const bool has_header = is_npy || looks_like_npy(bytes) || looks_like_safetensors(bytes);
  Contents contents;
  try {
    refuse_lfs_pointer(bytes);
    if (is_npy || looks_like_npy(bytes)) {
      contents = read_npy(bytes);
      settle_assumed_dtypes(raw, contents);
      note_replaced_dtypes(contents);
      const SourceTensor& array = contents.tensors.front();
      if (may_have_kind && array.is_plain() &&
          array.data.data() + array.data.size() == bytes.data() + bytes.size())
        return {.kind = SourceKind::npy,
                .header = bytes.first(bytes.size() - array.data.size()),
                .tensors = {array},
                .notes = contents.notes};
    } else if (has_header) {
      Source source = read_safetensors(bytes);
      if (may_have_kind) return source;
      contents.tensors = std::move(source.tensors);
    } else if (as_text(bytes).starts_with("PK\3\4")) {
      contents = read_zip(bytes, inflate, parser);
      settle_assumed_dtypes({}, contents);
      note_replaced_dtypes(contents);
    } else if (looks_like_legacy_torch(bytes)) {
      contents = legacy_torch_contents(bytes, parser);
    }
  } catch (const Error& error) {
    const bool must_parse = is_npy || (has_header && is_standard_stream(file.path));
    if (lacks_header)
      fail(error.kind(),
           error.what() + dtype_advice(bytes, "; for raw data name the file and give --dtype"));
    if (must_parse && error.kind() != ErrorKind::unsupported) throw;
    contents.unread.push_back(error);
  }
  if (parser >= Parser::legacy) restore_legacy_names(contents.tensors);
  if (!file.is_named && kind_of(file.path) == FileKind::random_state) contents.notes.clear();
  return interleaved(bytes, std::move(contents));
}

}  // namespace

Source read_source(const InputFile& file, ByteSpan bytes, const RawLayout& raw, Inflate inflate,
                   Parser parser) {
  try {
    return parse_source(file, bytes, raw, inflate, parser);
  } catch (const Error& error) {
    // The Hugging Face cache marks a file that does not exist by an empty one in a hidden folder.
    if (file.is_named || !is_hidden(file.below)) throw;
    return interleaved(bytes, {.unread = std::vector(bytes.empty() ? 0 : 1, error)});
  }
}

}  // namespace gradwire::cli
