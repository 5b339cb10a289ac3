// The latest samples, cut into the blocks that the autoencoder codes, from which batches are drawn.
#pragma once

#include <deque>

#include "gradwire/lossy.h"
#include "methods/lgc/parameters.h"
#include "methods/lgc/sample.h"

namespace gradwire::lossy {

class ReplayBuffer {
 public:
  /// The oldest blocks are dropped when all together have more values than this.
  static constexpr std::size_t kCapacity = std::size_t{1} << 20U;

  /// A sample below one block is padded with zeros, and a longer one gives only its whole blocks.
  /// A block is left out if normalizing has made one of its values overflow.
  void add(const LearningSample& sample, const Architecture& architecture);
  const std::deque<LearningSample>& blocks() const noexcept { return blocks_; }

  /// Draws distinct blocks of one shape: as many as fit into `values`, and at least one. Each shape
  /// is as likely as its share of the buffer, which must not be empty.
  std::vector<const LearningSample*> draw(std::size_t values, std::uint64_t seed) const;

  void write(ByteWriter& out) const;
  /// Adds the blocks that `write` wrote. Throws corrupt or truncated.
  void read(ByteReader& in, const Architecture& architecture);
  /// An upper bound on what `write` writes.
  static std::size_t stored_bound(const Architecture& architecture) noexcept;

 private:
  std::deque<LearningSample> blocks_;
  std::size_t values_ = 0;
};

}  // namespace gradwire::lossy
