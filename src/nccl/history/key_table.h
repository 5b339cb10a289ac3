// A hash table from keys to numbers that grows in small steps, so that no call takes long.
#pragma once

#include <cstdint>
#include <utility>
#include <vector>

namespace gradwire::nccl::history {

inline constexpr std::uint32_t kNoEntry = UINT32_MAX;

/// It keeps only a part of each key, so the caller has to check what it finds.
class KeyTable {
 public:
  /// Each shard grows by itself. Their number is a power of two.
  explicit KeyTable(std::size_t shards) : shards_(shards) {}

  std::uint32_t find(std::uint64_t key) const;
  /// Replaces an earlier number of this key.
  void insert(std::uint64_t key, std::uint32_t number);
  /// Does nothing if the key has another number by now.
  void erase(std::uint64_t key, std::uint32_t number);
  void prefetch(std::uint64_t key) const;
  std::size_t memory_bytes() const noexcept { return capacity_ * sizeof(Cell); }

 private:
  struct Cell {
    std::uint32_t tag = 0;
    std::uint32_t number = kNoEntry;
  };
  struct Shard {
    std::vector<Cell> cells;
    std::size_t count = 0;
  };

  /// Returns the key's shard and its tag.
  std::pair<std::size_t, std::uint32_t> split(std::uint64_t key) const;
  /// Returns the index of the tag's cell, or of the empty one that it would take.
  static std::size_t probe(const std::vector<Cell>& cells, std::uint32_t tag);

  std::vector<Shard> shards_;
  std::size_t capacity_ = 0;
};

}  // namespace gradwire::nccl::history
