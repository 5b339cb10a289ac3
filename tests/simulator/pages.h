// Simulated mappings for the histories' segments, whose pages the kernel may take at any time.
#pragma once

#include <set>
#include <span>
#include <vector>

#include "seed.h"

namespace gradwire::simulator {

class Pages {
 public:
  explicit Pages(Seed& seed) : seed_(&seed), are_huge_(!seed.one_in(4)) {}

  void* map(int process, std::size_t bytes);
  void unmap(const void* start, std::size_t bytes);
  /// Replaces the pages by zeros.
  void discard(void* start, std::size_t bytes);
  /// Fills one entry for each page, as mincore() does.
  void find_resident(const void* start, std::span<unsigned char> entries);

  /// Takes a page or a whole segment from the process. Returns false if it has none.
  bool lose_some(int process);
  /// Counts the segments of a process whose first page has any content.
  std::size_t segments_in_use(int process) const { return segments_of(process).size(); }
  bool has_mappings() const { return !mappings_.empty(); }

 private:
  struct Mapping {
    int process;
    std::span<std::uint8_t> bytes;
  };

  std::vector<std::uint8_t*> segments_of(int process) const;

  Seed* seed_;
  bool are_huge_;
  std::vector<Mapping> mappings_;
  std::set<const std::uint8_t*> probed_;  ///< segments, since they were last discarded
  std::set<const std::uint8_t*> absent_;  ///< pages whose loss a probe shows
};

}  // namespace gradwire::simulator
