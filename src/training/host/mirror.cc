#include "training/host/mirror.h"

#include <algorithm>

namespace gradwire::training::host {

void Mirror::write_changes(std::span<const ByteSpan> list, ByteWriter& out) const {
  out.varint(list.size());
  for (std::size_t i = 0; i < list.size(); ++i) {
    const ByteSpan entry = list[i];
    const bool is_unchanged =
        i < size_ && entry.size() == entries_[i].size() &&
        (entry.empty() || std::memcmp(entry.data(), entries_[i].data(), entry.size()) == 0);
    if (is_unchanged) continue;
    out.varint(i);
    out.varint(entry.size());
    out.bytes(entry);
  }
  out.varint(list.size());
}

void Mirror::read_changes(ByteReader& in) {
  // Each new entry is among the changes, and takes some bytes there.
  const std::size_t size = in.count("entries", size_ + in.left());
  entries_.resize(std::max(entries_.size(), size));
  changed_size_ = size;
  for (std::size_t i = in.count("entry", size); i < size; i = in.count("entry", size)) {
    const ByteSpan entry = in.bytes("entry", in.varint("entry's length"));
    changes_[i].assign(entry.begin(), entry.end());
  }
}

void Mirror::commit() noexcept {
  for (auto& [index, entry] : changes_) entries_[index].swap(entry);
  for (std::size_t i = changed_size_; i < size_; ++i) entries_[i] = Bytes();
  size_ = changed_size_;
  changes_.clear();
}

void Mirror::roll_back() noexcept {
  changed_size_ = size_;
  changes_.clear();
}

ByteSpan Mirror::operator[](std::size_t index) const {
  const auto changed = changes_.find(index);
  return changed != changes_.end() ? changed->second : entries_[index];
}

}  // namespace gradwire::training::host
