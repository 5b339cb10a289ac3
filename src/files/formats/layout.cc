#include "files/formats/layout.h"

#include <algorithm>
#include <array>
#include <new>
#include <set>
#include <zstd.h>

#include "files/formats/cursor.h"
#include "files/formats/deflate.h"

namespace gradwire::files {
namespace {

constexpr unsigned kFolderBit = 512;
constexpr unsigned kAxesBit = 8;

bool is_valid_path(const LayoutFile& file) {
  if (file.path == (file.is_folder ? "." : "")) return true;
  const std::string enclosed = "/" + file.path + "/";
  for (const char* const forbidden : {"//", "/./", "/../"}) {
    if (enclosed.find(forbidden) != std::string::npos) return false;
  }
  return enclosed.find('\0') == std::string::npos;
}

Dimensions read_axes(Cursor& in, std::size_t rank) {
  Dimensions axes;
  while (axes.size() < rank) {
    const std::uint64_t axis = in.varint(rank - 1);
    in.require(std::ranges::count(axes, axis) == 0, "repeated axis");
    axes.push_back(axis);
  }
  return axes;
}

LayoutFile read_file_header(Cursor& in) {
  LayoutFile file;
  file.path = as_text(in.take(in.varint()));
  const std::uint64_t mode = in.varint(2 * kFolderBit - 1);
  file.is_folder = mode >= kFolderBit;
  in.require(is_valid_path(file), "invalid path");
  file.attributes.mode = static_cast<mode_t>(mode % kFolderBit);
  const auto zigzag = static_cast<std::time_t>(in.varint());
  file.attributes.modified.tv_sec = zigzag % 2 == 0 ? zigzag / 2 : -(zigzag / 2) - 1;
  file.attributes.modified.tv_nsec = static_cast<long>(in.varint(999'999'999));
  return file;
}

}  // namespace

Folders folders_in(const std::vector<LayoutFile>& files) {
  Folders folders;
  for (const LayoutFile& file : files) {
    if (file.is_folder) folders.emplace(file.path, file.attributes);
  }
  return folders;
}

Bytes write_layout(const Layout& layout) {
  Bytes out;
  const auto varint = [&](std::uint64_t value) {
    for (; value >= 128; value >>= 7U) out.push_back(static_cast<std::uint8_t>(value | 128U));
    out.push_back(static_cast<std::uint8_t>(value));
  };
  for (const LayoutEntry& entry : layout.entries) {
    varint(static_cast<std::uint64_t>(entry.transform) + (entry.axes ? kAxesBit : 0));
    if (entry.axes) std::ranges::for_each(*entry.axes, varint);
    if (entry.transform == Transform::zstd) varint(entry.bytes);
    if (!entry.is_deflated()) continue;
    varint(entry.bytes);
    varint(entry.crc);
    varint(entry.prefix.size());
    out.insert(out.end(), entry.prefix.begin(), entry.prefix.end());
  }
  varint(layout.files.size());
  for (const LayoutFile& file : layout.files) {
    varint(file.path.size());
    out.insert(out.end(), file.path.begin(), file.path.end());
    varint(file.attributes.mode + (file.is_folder ? kFolderBit : 0));
    const auto seconds =
        std::clamp<std::int64_t>(file.attributes.modified.tv_sec, INT64_MIN / 2, INT64_MAX / 2);
    varint(seconds >= 0 ? 2 * seconds : -(2 * seconds + 1));
    varint(file.attributes.modified.tv_nsec);
    varint(file.segments.size());
    for (const Segment& segment : file.segments) {
      varint(segment.entry);
      varint(segment.bytes);
    }
  }
  return out;
}

Layout read_layout(ByteSpan bytes, std::span<const TensorInfo> entries, std::size_t tensors) {
  Cursor in(bytes, "file layout");
  Layout layout;
  for (const TensorInfo& info : entries) {
    const std::uint64_t transform = in.varint(kAxesBit + 4);
    in.require(transform % kAxesBit <= 4 && transform != kAxesBit + 2, "unknown transform");
    LayoutEntry entry{
        .transform = static_cast<Transform>(transform % kAxesBit),
        .bytes = info.original_bytes,
        .prefix = {},
    };
    if (transform >= kAxesBit) entry.axes = read_axes(in, info.shape.size());
    if (entry.transform == Transform::zstd) {
      entry.bytes = in.varint(kBlockBytes);
      in.require(entry.bytes > 0 && layout.entries.size() >= tensors && info.dtype == DType::u8 &&
                     info.original_bytes < entry.bytes && info.pipeline != "reference",
                 "invalid zstd block");
    } else if (entry.is_deflated()) {
      entry.bytes = in.varint();
      entry.crc = static_cast<std::uint32_t>(in.varint(UINT32_MAX));
      const ByteSpan prefix = in.take(in.varint(kMaxPrefixBytes));
      entry.prefix.assign(prefix.begin(), prefix.end());
    }
    layout.entries.push_back(entry);
  }
  std::vector<LayoutEntry> unread_by_main = layout.entries;
  std::vector<LayoutEntry> unread_by_others = layout.entries;
  std::set<std::string> paths;
  for (std::uint64_t files = in.varint(); files > 0; --files) {
    LayoutFile& file = layout.files.emplace_back(read_file_header(in));
    in.require(paths.insert(file.path).second, "duplicate path");
    std::vector<LayoutEntry>& unread = file.path.empty() ? unread_by_main : unread_by_others;
    for (std::uint64_t count = in.varint(file.is_folder ? 0 : INT64_MAX); count > 0; --count) {
      const std::size_t entry = in.varint();
      in.require(entry < unread.size(), "no such entry");
      file.segments.push_back({
          .entry = entry,
          .bytes = in.varint(unread[entry].bytes),
          .offset = layout.entries[entry].bytes - unread[entry].bytes,
      });
      unread[entry].bytes -= file.segments.back().bytes;
    }
  }
  in.require(in.rest().empty(), "trailing bytes");
  return layout;
}

void to_file_bytes(const LayoutEntry& entry, DType dtype, const Dimensions& shape, Bytes& data) {
  if (entry.axes) {
    Bytes reordered(data.size());
    gather(data, permuted(shape, *entry.axes), permuted(row_major_strides(shape), *entry.axes),
           element_size(dtype), reordered);
    data.swap(reordered);
  }
  if (entry.transform == Transform::byte_swap || entry.transform == Transform::swap_and_deflate)
    swap_bytes(data, dtype);
  if (!entry.is_deflated()) return;
  data = deflated(entry.prefix, data);
  if (data.size() != entry.bytes || crc32_of(data) != entry.crc)
    fail(ErrorKind::corrupt, "file layout: a deflated zip member differs from the original");
}

void swap_bytes(std::span<std::uint8_t> data, DType dtype) {
  const std::size_t width = element_size(dtype);
  std::uint8_t* const end = data.data() + data.size();
  // Plain pointers, because the tool is compiled with little optimization.
  for (std::uint8_t* element = data.data(); element != end; element += width) {
    for (std::size_t i = 0; i < width / 2; ++i) std::swap(element[i], element[width - 1 - i]);
  }
}

Bytes zstd_compress(ByteSpan block, int level) {
  constexpr std::array kZstdLevels = {1, 1, 3, 12};
  Bytes frame(ZSTD_compressBound(block.size()));
  const std::size_t size =
      ZSTD_compress(frame.data(), frame.size(), block.data(), block.size(), kZstdLevels.at(level));
  if (ZSTD_isError(size) != 0) throw std::bad_alloc();  // the only failure, given the bound
  frame.resize(size);
  return frame;
}

void zstd_decompress(ByteSpan frame, std::span<std::uint8_t> block) {
  const std::size_t size = ZSTD_decompress(block.data(), block.size(), frame.data(), frame.size());
  if (size == block.size()) return;
  fail(ErrorKind::corrupt,
       fmt::format("invalid zstd block: {}",
                   ZSTD_isError(size) != 0 ? ZSTD_getErrorName(size) : "wrong size"));
}

}  // namespace gradwire::files
