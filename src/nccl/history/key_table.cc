#include "nccl/history/key_table.h"

namespace gradwire::nccl::history {
namespace {

std::size_t home_of(std::uint32_t tag, std::size_t cells) { return tag * cells >> 32U; }

}  // namespace

std::pair<std::size_t, std::uint32_t> KeyTable::split(std::uint64_t key) const {
  key = (key ^ key >> 29U) * 0x9E3779B97F4A7C15;
  return {key >> 20U & (shards_.size() - 1), static_cast<std::uint32_t>(key >> 32U)};
}

std::size_t KeyTable::probe(const std::vector<Cell>& cells, std::uint32_t tag) {
  std::size_t at = home_of(tag, cells.size());
  while (cells[at].number != kNoEntry && cells[at].tag != tag)
    if (++at == cells.size()) at = 0;
  return at;
}

std::uint32_t KeyTable::find(std::uint64_t key) const {
  const auto [shard, tag] = split(key);
  const std::vector<Cell>& cells = shards_[shard].cells;
  return cells.empty() ? kNoEntry : cells[probe(cells, tag)].number;
}

void KeyTable::prefetch(std::uint64_t key) const {
  const auto [shard, tag] = split(key);
  const std::vector<Cell>& cells = shards_[shard].cells;
  __builtin_prefetch(cells.data() + home_of(tag, cells.size()));
}

void KeyTable::insert(std::uint64_t key, std::uint32_t number) {
  const auto [shard, tag] = split(key);
  auto& [cells, count] = shards_[shard];
  if (8 * count >= 5 * cells.size()) {
    std::vector<Cell> larger(cells.size() * 3 / 2 + 8);
    for (const Cell& cell : cells)
      if (cell.number != kNoEntry) larger[probe(larger, cell.tag)] = cell;
    capacity_ += larger.size() - cells.size();
    cells = std::move(larger);
  }
  Cell& cell = cells[probe(cells, tag)];
  if (cell.number == kNoEntry) ++count;
  cell = {.tag = tag, .number = number};
}

void KeyTable::erase(std::uint64_t key, std::uint32_t number) {
  const auto [shard, tag] = split(key);
  auto& [cells, count] = shards_[shard];
  if (cells.empty()) return;
  std::size_t hole = probe(cells, tag);
  if (cells[hole].number != number) return;
  // A later cell moves into the hole if its search passes there. The differences wrap around.
  for (std::size_t at = hole + 1;; ++at) {
    if (at == cells.size()) at = 0;
    if (cells[at].number == kNoEntry) break;
    if (at - home_of(cells[at].tag, cells.size()) >= at - hole)
      cells[std::exchange(hole, at)] = cells[at];
  }
  cells[hole] = {};
  --count;
}

}  // namespace gradwire::nccl::history
