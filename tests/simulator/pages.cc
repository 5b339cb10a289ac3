#include "pages.h"

#include <algorithm>
#include <cstdlib>

#include "base/bytes.h"
#include "nccl/history/slot.h"

namespace gradwire::simulator {
namespace {

using nccl::history::kPageBytes;
using nccl::history::kSegmentBytes;

constexpr std::size_t kMappingBytes = 16 * kSegmentBytes;

/// Runs reuse these zeroed mappings, because page faults would take most of their time.
std::vector<std::uint8_t*>& spare_mappings() {
  static std::vector<std::uint8_t*> mappings;
  return mappings;
}

std::uint8_t* take_mapping() {
  if (spare_mappings().empty()) {
    // NOLINTNEXTLINE(*-no-malloc): calloc() leaves the pages untouched.
    auto* const memory = static_cast<std::uint8_t*>(std::calloc(kMappingBytes + kSegmentBytes, 1));
    return memory + -reinterpret_cast<std::uintptr_t>(memory) % kSegmentBytes;
  }
  std::uint8_t* const mapping = spare_mappings().back();
  spare_mappings().pop_back();
  return mapping;
}

/// Blocks start at a page, and the simulated ones have no long runs of zeros.
bool has_content(const std::uint8_t* page) { return load<std::uint64_t>(page) != 0; }

}  // namespace

void* Pages::map(int process, std::size_t bytes) {
  if (bytes > kMappingBytes) seed_->fail("a mapping is larger than the simulator expects");
  return mappings_.emplace_back(Mapping{.process = process, .bytes = {take_mapping(), bytes}})
      .bytes.data();
}

// A mapping is trimmed at its start for alignment, and later given up in one call.
void Pages::unmap(const void* start, std::size_t bytes) {
  std::erase_if(mappings_, [&](const Mapping& mapping) {
    const bool is_gone =
        static_cast<const std::uint8_t*>(start) + bytes == std::to_address(mapping.bytes.end());
    if (is_gone) spare_mappings().push_back(mapping.bytes.data());
    return is_gone;
  });
}

void Pages::discard(void* start, std::size_t bytes) {
  auto* const first = static_cast<std::uint8_t*>(start);
  for (std::uint8_t* page = first; page < first + bytes; page += kPageBytes)
    if (has_content(page)) std::fill_n(page, kPageBytes, 0);
  probed_.erase(first);
  absent_.erase(absent_.lower_bound(first), absent_.lower_bound(first + bytes));
}

void Pages::find_resident(const void* start, std::span<unsigned char> entries) {
  const auto* const first = static_cast<const std::uint8_t*>(start);
  // At the first probe only the first byte has been written.
  std::ranges::fill(entries, probed_.insert(first).second && !are_huge_ ? 0 : 1);
  entries[0] = 1;
  for (auto page = absent_.lower_bound(first);
       page != absent_.end() && *page < first + entries.size() * kPageBytes; ++page) {
    entries[(*page - first) / kPageBytes] = 0;
    seed_->reach("lost page found by a probe");
  }
}

std::vector<std::uint8_t*> Pages::segments_of(int process) const {
  std::vector<std::uint8_t*> segments;
  for (const Mapping& mapping : mappings_) {
    for (std::size_t at = 0; at < mapping.bytes.size(); at += kSegmentBytes)
      if (mapping.process == process && has_content(&mapping.bytes[at]))
        segments.push_back(&mapping.bytes[at]);
  }
  return segments;
}

bool Pages::lose_some(int process) {
  const std::vector<std::uint8_t*> segments = segments_of(process);
  if (segments.empty()) return false;
  std::uint8_t* page = segments[seed_->below(segments.size())];
  const bool loses_all = seed_->one_in(2);
  if (!loses_all) page += (seed_->between(1, 100) - 1) * kPageBytes;
  discard(page, loses_all ? kSegmentBytes : kPageBytes);
  // A page that has been read since its loss is resident again, as the page of zeros.
  if (seed_->one_in(2)) absent_.insert(page);
  return true;
}

}  // namespace gradwire::simulator
