#pragma once

#include <cstddef>
#include <optional>
#include <span>
#include <string_view>

#include "data_type.h"

namespace cuda_on_cpu {

/// The arguments of a collective operation. The buffers may overlap as NCCL allows.
struct Collective {
  enum class Kind { all_reduce, all_gather, reduce_scatter, broadcast, reduce };

  /// The enumerator of this name. Throws for other names.
  static Kind kind_named(std::string_view name);

  Kind kind = Kind::all_reduce;
  std::span<std::byte> input;
  std::span<std::byte> output;
  const DataType* type = nullptr;
  Operator op = Operator::sum;
  std::size_t root = 0;
  /// The bits of a number by which each term is multiplied. NCCL averages like this.
  std::optional<std::uint64_t> factor = std::nullopt;

  Reduction reduction() const { return type->reductions.at(static_cast<std::size_t>(op)); }
  /// NCCL's kernels count in bytes if they only copy.
  std::size_t width() const {
    return kind == Kind::all_gather || kind == Kind::broadcast ? 1 : type->width;
  }
};

/// The bytes of each rank's contribution that one channel carries, a chunk at a time.
struct Share {
  std::size_t begin, end, chunk_bytes;
};

}  // namespace cuda_on_cpu
