#include "formats/stored_views.h"

#include <algorithm>
#include <iterator>
#include <map>
#include <string>
#include <utility>

namespace gradwire::cli {
namespace {

/// Copies may add this share of the bytes that they come from, as readers of earlier releases list
/// a copy but not a view.
constexpr std::uint64_t kBytesPerCopiedByte = 4;

/// Entries whose stretches of the file overlap, directly or through others.
struct SharedRegion {
  ByteSpan data;
  std::vector<std::size_t> entries;
};

bool is_copy(const SourceTensor& tensor) { return tensor.role == SourceTensor::Role::copy; }

std::uint64_t copied_bytes(const SourceTensor& tensor) {
  return is_copy(tensor) && tensor.tie == 0 ? tensor.bytes() : 0;
}

std::vector<SharedRegion> shared_regions(const Source& source) {
  std::multimap<const std::uint8_t*, std::size_t> by_start;
  for (std::size_t i = 0; i < source.entries(); ++i) {
    const SourceTensor& entry = source.entry(i);
    if (!entry.is_block() && entry.bytes() > 0) by_start.emplace(entry.data.data(), i);
  }
  std::vector<SharedRegion> regions;
  const std::uint8_t* end = nullptr;
  for (const auto& [start, index] : by_start) {
    if (regions.empty() || start >= end) {
      regions.push_back({.data = {start, start}, .entries = {}});
      end = start;
    }
    end = std::max(end, start + source.entry(index).data.size());
    regions.back().data = {regions.back().data.data(), end};
    regions.back().entries.push_back(index);
  }
  return regions;
}

/// The entry that is to hold all elements of the region, or nothing if its copies are to stay.
std::optional<SourceTensor> base_for(const SharedRegion& region, const Source& source,
                                     const std::vector<Spared>& verdicts) {
  std::uint64_t stored = 0;
  std::uint64_t copied = 0;
  std::vector<const SourceTensor*> parts;
  const SourceTensor* view = nullptr;
  for (const std::size_t index : region.entries) {
    const SourceTensor& entry = source.entry(index);
    if (index < verdicts.size() && verdicts[index] != Spared::yes) return std::nullopt;
    if (entry.role != SourceTensor::Role::padding) {
      if (view != nullptr && view->dtype != entry.dtype) return std::nullopt;
      view = &entry;
    }
    copied += copied_bytes(entry);
    if (!is_copy(entry)) stored += parts.emplace_back(&entry)->bytes();
  }
  if (view == nullptr || parts.empty() || copied <= stored / kBytesPerCopiedByte)
    return std::nullopt;
  SourceTensor base = *parts.front();
  const std::size_t width = element_size(view->dtype);
  if (stored % width != 0 || (!base.is_deflated() && stored != region.data.size()))
    return std::nullopt;
  const bool is_whole = parts.size() == 1 && base.strides.empty() && base.dtype == view->dtype;
  if (is_whole) return base;
  base.name = "storage/" + view->name;
  base.dtype = view->dtype;
  base.shape = {stored / width};
  base.data = region.data;
  base.runs.clear();
  base.strides.clear();
  base.role = SourceTensor::Role::padding;
  return base;
}

/// The first field, the index of the base, is not known yet.
Dimensions view_description(const SourceTensor& tensor, const SourceTensor& base) {
  const std::uint64_t offset =
      tensor.inflated ? tensor.inflated->offset
                      : static_cast<std::uint64_t>(tensor.data.data() - base.data.data());
  Dimensions fields = {0, offset / element_size(base.dtype)};
  std::ranges::copy(tensor.shape, std::back_inserter(fields));
  std::ranges::copy(tensor.strides.empty() ? row_major_strides(tensor.shape) : tensor.strides,
                    std::back_inserter(fields));
  return fields;
}

/// The base of a view is the last stored entry that does not start after it.
void link_views(Source& source) {
  std::map<const std::uint8_t*, std::size_t> by_start;
  for (std::size_t i = 0; i < source.entries(); ++i) {
    const SourceTensor& entry = source.entry(i);
    if (!is_copy(entry) && !entry.data.empty()) by_start.emplace(entry.data.data(), i);
  }
  for (SourceTensor& tensor : source.tensors) {
    if (tensor.is_view())
      tensor.description.front() = std::prev(by_start.upper_bound(tensor.data.data()))->second;
  }
}

}  // namespace

void replace_copies_by_views(ByteSpan file, Source& source, std::vector<Spared>& verdicts) {
  constexpr std::uint64_t kNegligibleBytes = 4096;
  std::uint64_t copied = 0;
  for (const SourceTensor& tensor : source.tensors) copied += copied_bytes(tensor);
  if (copied <= file.size() / kBytesPerCopiedByte + kNegligibleBytes) return;

  Contents contents{.unread = source.unread, .notes = source.notes};
  std::vector<SourceTensor> views;
  std::vector<bool> is_replaced(source.entries());
  for (const SharedRegion& region : shared_regions(source)) {
    const std::optional<SourceTensor> base = base_for(region, source, verdicts);
    if (!base) continue;
    contents.tensors.push_back(*base);
    for (const std::size_t index : region.entries) {
      const SourceTensor& entry = source.entry(index);
      const bool is_base =
          base->role == SourceTensor::Role::tensor && !is_copy(source.entry(index - entry.tie));
      is_replaced[index] = !is_base || entry.tie == 0;  // what is tied to the base stays an alias
      if (is_base || entry.role == SourceTensor::Role::padding) continue;
      SourceTensor& view = views.emplace_back(entry);
      view.role = SourceTensor::Role::copy;
      view.description = view_description(entry, *base);
    }
  }
  for (std::size_t i = 0; i < source.entries(); ++i) {
    if (!is_replaced[i] && !source.entry(i).is_block()) contents.tensors.push_back(source.entry(i));
  }
  std::ranges::move(views, std::back_inserter(contents.tensors));
  for (SourceTensor& tensor : contents.tensors) tensor.tie = 0;

  std::map<std::string, Spared> by_name;
  for (std::size_t i = 0; i < verdicts.size(); ++i) by_name[source.tensors[i].name] = verdicts[i];
  source = interleaved(file, std::move(contents));
  link_views(source);
  for (std::size_t i = 0; i < verdicts.size(); ++i) verdicts[i] = by_name[source.tensors[i].name];
}

}  // namespace gradwire::cli
