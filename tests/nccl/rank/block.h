#pragma once

#include <cstddef>
#include <deque>
#include <optional>
#include <span>
#include <vector>

#include "connection.h"
#include "data_type.h"

namespace nccl_on_cpu {

/// A part of the user's buffer, and what happens to it.
struct Slice {
  std::span<std::byte> data;
  bool receives = false;
  bool adds = false;    // The received elements are added to `data`'s.
  bool stores = false;  // The result replaces `data`.
  bool sends = false;
};

/// The work of one group of GPU threads: slices that pass through two connections in order.
struct Block {
  std::optional<Connection> in;
  std::optional<Connection> out;
  const DataType* type = nullptr;
  std::deque<Slice> slices;
  bool has_begun = false;

  /// Processes the next slice if its connections are ready, and returns whether it did.
  bool advance();
};

/// A kernel's blocks run concurrently.
using Kernel = std::vector<Block>;

}  // namespace nccl_on_cpu
