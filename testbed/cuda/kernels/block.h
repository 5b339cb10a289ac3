#pragma once

#include <cstddef>
#include <deque>
#include <memory>
#include <optional>
#include <vector>

#include "connection.h"
#include "data_type.h"

namespace cuda_on_cpu {

/// The input and whatever is received are reduced, and the result is stored and sent.
struct Slice {
  std::size_t size = 0;
  const std::byte* input = nullptr;  // Either address may be null.
  std::byte* output = nullptr;
  bool receives = false;
  bool sends = false;
};

/// The work of one group of GPU threads: slices that pass through its connections in order.
struct Block {
  std::vector<Connection> in;
  std::vector<Connection> out;
  Reduction reduction = nullptr;
  /// If there is a factor, the input is multiplied by it first.
  Scale scale = nullptr;
  std::optional<std::uint64_t> factor;
  /// This keeps temporary memory alive that slices refer to.
  std::shared_ptr<std::vector<std::byte>> scratch;
  std::deque<Slice> slices;
  bool has_begun = false;

  /// Processes the next slice if its connections are ready, and returns whether it did.
  bool advance();
};

/// A stage's blocks run concurrently, but those with the same connections run in order.
using Stage = std::vector<Block>;
using Stages = std::deque<Stage>;

}  // namespace cuda_on_cpu
