#include "formats/torch_storage.h"

#include <algorithm>
#include <utility>

#include <fmt/format.h>

#include "formats/coverage.h"
#include "gradwire/sparing.h"
#include "io/errors.h"

namespace gradwire::cli {
namespace {

using Role = SourceTensor::Role;

SourceTensor flat_tensor(std::string_view key, const TorchStorage& storage, std::uint64_t offset,
                         std::uint64_t bytes) {
  return {
      .name = fmt::format("storage/{}+{}", key, offset),
      .dtype = storage.dtype,
      .shape = {bytes / element_size(storage.dtype)},
      .data = {},
  };
}

/// Lets views with gaps, such as the columns of a fused matrix, stand for their own bytes. Returns
/// whether any does.
bool claim_views_with_gaps(TorchStorage& storage, std::uint64_t size, Coverage& coverage) {
  std::uint64_t runs_left = 4 * (size / kLeastRunBytes);  // bounds the time of failed attempts
  bool has_claimed = false;
  for (auto& [tensor, offset, bytes] : storage.views) {
    if (tensor.role != Role::copy || tensor.strides.empty()) continue;
    std::vector<ByteSpan> runs = runs_of(tensor.data, tensor.shape, tensor.strides,
                                         element_size(tensor.dtype), kLeastRunBytes, runs_left);
    runs_left -= std::min<std::uint64_t>(runs_left, runs.size());
    if (runs.size() < 2 || !coverage.claim(runs)) continue;
    tensor.runs = std::move(runs);
    tensor.role = Role::tensor;
    has_claimed = true;
  }
  return has_claimed;
}

std::vector<SourceTensor> split_stored(std::string_view key, TorchStorage& storage, ByteSpan data,
                                       Parser parser) {
  Coverage coverage;
  for (auto& [tensor, offset, bytes] : storage.views) {
    tensor.data = data.subspan(offset, bytes);
    if (tensor.role != Role::copy && (bytes == 0 || !coverage.claim(tensor.places())))
      tensor.role = Role::copy;
  }
  const bool is_interleaved =
      parser == Parser::current && claim_views_with_gaps(storage, data.size(), coverage);
  std::vector<SourceTensor> rest;
  const std::size_t width = element_size(storage.dtype);
  for (ByteSpan gap : coverage.gaps(data)) {
    gap = gap.first(gap.size() / width * width);
    if (gap.empty()) continue;
    if (rest.empty() || !is_interleaved)
      rest.emplace_back(flat_tensor(key, storage, gap.data() - data.data(), 0)).data = gap;
    if (is_interleaved) rest.back().runs.push_back(gap);
    rest.back().shape.front() += gap.size() / width;
  }
  return rest;
}

/// A deflate stream cannot be divided, so it belongs to a view that fills it, or to none.
std::vector<SourceTensor> split_deflated(std::string_view key, TorchStorage& storage,
                                         const ZipMember& member) {
  bool is_taken = member.size == 0;
  for (auto& [tensor, offset, bytes] : storage.views) {
    tensor.data = member.data;
    tensor.inflated = {.offset = offset, .bytes = bytes, .crc = member.crc};
    if (is_taken || bytes != member.size) tensor.role = Role::copy;
    is_taken = is_taken || tensor.role != Role::copy;
  }
  if (is_taken || member.size % element_size(storage.dtype) != 0) return {};
  SourceTensor whole = flat_tensor(key, storage, 0, member.size);
  whole.data = member.data;
  whole.inflated = {.offset = 0, .bytes = member.size, .crc = member.crc};
  return {whole};
}

}  // namespace

void split_storage(std::string_view key, TorchStorage storage, const ZipMember& member,
                   Parser parser, Contents& contents) {
  const bool is_stored = member.coding == ZipMember::Coding::stored;
  const std::uint64_t size = is_stored ? member.data.size() : member.size;
  std::ranges::stable_sort(storage.views, [](const TorchView& a, const TorchView& b) {
    return a.offset != b.offset ? a.offset < b.offset : a.bytes > b.bytes;
  });
  const bool has_views = !storage.views.empty();
  std::erase_if(storage.views, [&](const TorchView& view) {
    if (view.offset + view.bytes <= size) return false;
    contents.unread.emplace_back(ErrorKind::corrupt, fmt::format("tensor {} exceeds its storage",
                                                                 in_quotes(view.tensor.name)));
    return true;
  });
  std::vector<SourceTensor> rest = is_stored ? split_stored(key, storage, member.data, parser)
                                             : split_deflated(key, storage, member);
  for (TorchView& view : storage.views) contents.tensors.push_back(std::move(view.tensor));
  for (SourceTensor& flat : rest) {
    flat.role = has_views ? Role::padding : Role::tensor;
    contents.tensors.push_back(std::move(flat));
  }
}

}  // namespace gradwire::cli
