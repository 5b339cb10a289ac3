#include "api/added_tensors.h"

#include <algorithm>
#include <bit>

#include "base/fail.h"
#include "base/hash.h"

namespace gradwire::api {

bool NameSet::insert(std::string_view name) {
  reserve(1);
  const auto hash = static_cast<std::uint32_t>(hash64(bytes_of(name)));
  const std::size_t mask = slots_.size() - 1;
  std::size_t at = hash & mask;
  for (; slots_[at].number != 0; at = (at + 1) & mask) {
    if (slots_[at].hash == hash && name_of(slots_[at].number) == name) return false;
  }
  text_.resize(ends_.back());
  text_.append(name);
  ends_.push_back(text_.size());
  slots_[at] = {.hash = hash, .number = static_cast<std::uint32_t>(ends_.size() - 1)};
  last_ = at;
  return true;
}

void NameSet::erase_last() {
  slots_[last_] = {};  // no later name has probed past it
  ends_.pop_back();
}

void NameSet::reserve(std::size_t more) {
  const std::size_t count = ends_.size() + more;
  if (2 * count <= slots_.size()) return;
  if (count > INT32_MAX) fail(ErrorKind::limit, "an archive holds fewer than 2^31 tensors");
  std::vector<Slot> grown(std::bit_ceil(2 * count));
  const std::size_t mask = grown.size() - 1;
  for (const Slot slot : slots_) {
    if (slot.number == 0) continue;
    std::size_t at = slot.hash & mask;
    while (grown[at].number != 0) at = (at + 1) & mask;
    grown[at] = slot;
  }
  slots_.swap(grown);
}

void NameSet::clear() {
  ends_.resize(1);
  std::ranges::fill(slots_, Slot());
}

std::string_view NameSet::name_of(std::uint32_t number) const {
  return std::string_view(text_).substr(ends_[number - 1], ends_[number] - ends_[number - 1]);
}

void TensorKinds::add(const TensorView& tensor) {
  const std::size_t first = dims_.size();
  for (const std::uint64_t dim : tensor.shape) dims_.push_back(dim);
  kinds_.push_back({
      .bytes = tensor.data.size(),
      .first_dim = first,
      .rank = static_cast<std::uint32_t>(tensor.shape.size()),
      .dtype = tensor.dtype,
  });
}

void TensorKinds::truncate(std::size_t count) {
  kinds_.resize(count);
  if (count == 0) dims_.clear();
}

std::vector<SourceTensor> TensorKinds::with_names(
    std::span<const frame::ArchiveEntry> entries) const {
  std::vector<SourceTensor> tensors;
  tensors.reserve(entries.size());
  for (const Kind& kind : kinds_) {
    const auto dims = std::span(dims_).subspan(kind.first_dim, kind.rank);
    tensors.push_back({
        .name = entries[tensors.size()].name,
        .dtype = kind.dtype,
        .shape = {dims.begin(), dims.end()},
        .bytes = kind.bytes,
    });
  }
  return tensors;
}

}  // namespace gradwire::api
