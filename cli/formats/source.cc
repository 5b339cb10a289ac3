#include "formats/source.h"

#include <algorithm>
#include <map>
#include <string_view>
#include <tuple>
#include <unordered_set>

#include <fmt/format.h>
#include <fmt/ranges.h>

#include "formats/deflate.h"
#include "formats/safetensors_header.h"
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

std::string shape_text(std::span<const std::uint64_t> shape) {
  if (shape.empty()) return "scalar";
  return fmt::format("{}", fmt::join(shape, " x "));
}

bool looks_like_frame(std::span<const std::uint8_t> bytes) {
  constexpr std::string_view kMagic = "GRDW";
  return bytes.size() >= kMagic.size() && std::equal(kMagic.begin(), kMagic.end(), bytes.begin());
}

void refuse_lfs_pointer(ByteSpan bytes) {
  constexpr std::size_t kMostBytes = 1024;  // by the specification of Git LFS
  if (bytes.size() < kMostBytes && as_text(bytes).starts_with("version https://git-lfs."))
    fail(ErrorKind::truncated, "is a Git LFS pointer, not the file itself; run git lfs pull");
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

void concatenate(std::span<const ByteSpan> pieces, std::span<std::uint8_t> out) {
  auto next = out.begin();
  for (ByteSpan piece : pieces) {
    while (!piece.empty()) {
      const ByteSpan part = piece.first(std::min(piece.size(), kBlockBytes));
      next = std::copy(part.begin(), part.end(), next);
      release_pages(part);
      piece = piece.subspan(part.size());
    }
  }
}

void inflate_elements(const SourceTensor& tensor, std::span<std::uint8_t> out) {
  Bytes skipped(tensor.prefix.size());
  inflate_into(tensor.data, skipped, out);
}

/// Decides for a whole file, so that a reader of the archive never gets only some of its arrays.
bool is_worth_inflating(const Contents& contents) {
  constexpr std::uint64_t kFrameOverhead = 64;
  std::uint64_t before = 0, after = 0;
  Bytes scratch;
  for (const SourceTensor& tensor : contents.tensors) {
    if (!tensor.is_deflated()) continue;
    before += tensor.data.size() + kFrameOverhead;
    after += compress(tensor.view(scratch)).size();
    if (tensor.is_big_endian || !tensor.strides.empty()) inflate_elements(tensor, scratch);
    if (as_text(deflated(tensor.prefix, scratch)) != as_text(tensor.data)) return false;
    release_pages(tensor.data);
  }
  return after <= before;
}

Contents read_zip(ByteSpan bytes, Inflate inflate, Parser parser) {
  Contents contents = zip_contents(bytes, parser);
  if (inflate == Inflate::always || (inflate == Inflate::if_useful && is_worth_inflating(contents)))
    return contents;
  if (std::erase_if(contents.tensors, [](const SourceTensor& t) { return t.is_deflated(); }) > 0) {
    contents.unread.emplace_back(
        ErrorKind::limit,
        "its deflated arrays are not listed as tensors; use numpy.savez, not savez_compressed");
  }
  return contents;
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
    return std::tuple(t.data.data(), t.dtype, t.shape, t.strides);
  };
  if (copies.empty()) return;
  std::map<decltype(view_of(copies.front())), std::size_t> first;
  for (std::size_t i = 0; i < source.tensors.size(); ++i)
    first.emplace(view_of(source.tensors[i]), i);
  std::uint64_t room = 4 * file_bytes + (std::uint64_t{64} << 20U);
  for (SourceTensor& copy : copies) {
    if (const auto same = first.find(view_of(copy)); same != first.end()) {
      copy.tie = source.tensors.size() - same->second;
    } else if (copy.bytes() <= room) {
      room -= copy.bytes();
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
  if (!strides.empty()) entry.axes = axes_in_memory_order(strides);
  return entry;
}

void SourceTensor::copy_to(std::span<std::uint8_t> out) const {
  if (!strides.empty()) {
    Bytes inflated(is_deflated() ? out.size() : 0);
    if (is_deflated()) inflate_elements(*this, inflated);
    gather(is_deflated() ? inflated : data, shape, strides, element_size(dtype), out);
    release_pages(data);
  } else if (is_deflated()) {
    inflate_elements(*this, out);
  } else {
    concatenate(is_block() ? std::span(pieces) : std::span(&data, 1), out);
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
  std::unordered_set<std::string> names;
  const auto unique = [&](std::string name) {
    while (!names.insert(name).second) name += fmt::format("#{}", names.size());
    return name;
  };
  std::vector<SourceTensor> parts, copies;
  for (SourceTensor& tensor : contents.tensors)
    (tensor.role == Role::copy ? copies : parts).push_back(std::move(tensor));
  std::ranges::stable_sort(parts, {}, [](const SourceTensor& t) { return t.data.data(); });
  std::vector<std::pair<Role, std::size_t>> order;  // of the file: a list, and the index in it
  const std::uint8_t* end = bytes.data();
  for (SourceTensor& tensor : parts) {
    if (tensor.data.data() < end) {
      source.unread.emplace_back(ErrorKind::corrupt,
                                 fmt::format("tensor {} overlaps another", in_quotes(tensor.name)));
      continue;
    }
    end = tensor.data.data() + tensor.data.size();
    tensor.name = unique(valid_utf8(tensor.name));
    std::vector<SourceTensor>& list =
        tensor.role == Role::padding ? source.attachments : source.tensors;
    order.emplace_back(tensor.role, list.size());
    list.push_back(std::move(tensor));
  }
  for (SourceTensor& copy : copies) copy.name = unique(valid_utf8(copy.name));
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
  end = bytes.data();
  for (const auto& [role, index] : order) {
    const std::size_t entry = index + (role == Role::padding ? source.tensors.size() : 0);
    const ByteSpan data = source.entry(entry).data;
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

Source read_source(const InputFile& file, ByteSpan bytes, const RawLayout& raw, Inflate inflate,
                   Parser parser) {
  const bool is_raw = raw.dtype && may_be_raw(file);
  const bool is_npy = has_extension(file.path, ".npy");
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
      const SourceTensor& array = contents.tensors.front();
      if (may_have_kind && array.is_plain() &&
          array.data.data() + array.data.size() == bytes.data() + bytes.size())
        return {SourceKind::npy, bytes.first(bytes.size() - array.data.size()), {array}};
    } else if (has_header) {
      Source source = read_safetensors(bytes);
      if (may_have_kind) return source;
      contents.tensors = std::move(source.tensors);
    } else if (as_text(bytes).starts_with("PK\3\4")) {
      contents = read_zip(bytes, inflate, parser);
    } else if (looks_like_legacy_torch(bytes)) {
      contents = legacy_torch_contents(bytes);
    }
  } catch (const Error& error) {
    const bool must_parse = is_npy || (has_header && is_standard_stream(file.path));
    if (must_parse && error.kind() != ErrorKind::unsupported) throw;
    contents.unread.push_back(error);
  }
  if (parser != Parser::current) restore_legacy_names(contents.tensors);
  return interleaved(bytes, std::move(contents));
}

}  // namespace gradwire::cli
