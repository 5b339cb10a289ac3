// What the host exchanges with the cores for one chunk. README.md describes each field.
#pragma once

#include <array>
#include <functional>
#include <vector>

#include "base/bytes.h"
#include "gradwire/dtype.h"

namespace gradwire::hardware::hhuff {

/// The elements at which runs start and end, in turn.
using Boundaries = std::vector<std::uint16_t>;

/// Planes 1 to 3 of the format. bf16 has only the first.
inline constexpr std::size_t kPlanes = 3;

struct BlockHead {
  std::uint8_t choice = 0, first = 0;
};

/// Where a group of 32 values ends in the chunk's codes and escapes, modulo 65536.
struct Mark {
  std::uint16_t bits = 0, escapes = 0;
};

struct EncodedFields {
  Boundaries zeros, negative_zeros;
  std::vector<BlockHead> blocks;
  Bytes codes;
  std::vector<Mark> marks;
  Bytes escapes;
  std::array<Bytes, kPlanes> planes;
  Bytes surveys;
};

struct BlockStreams {
  BlockHead head;
  std::vector<ByteSpan> streams;
};

struct BlockRest {
  ByteSpan escapes;
  std::array<ByteSpan, kPlanes> planes;
};

/// A block does not say how many escapes it has, so all that follows its streams can be found only
/// after the core has counted them. The two functions are called in turn, for each block.
struct ChunkToDecode {
  DType dtype = DType::bf16;
  std::size_t values = 0;  ///< These are the elements outside of the runs of zeros.
  Boundaries zeros;
  std::function<BlockStreams(std::size_t block)> streams_of;
  std::function<BlockRest(std::size_t block, std::size_t escapes)> rest_of;
};

/// An encoder and a decoder. A device's driver would implement this, as the simulation does.
class Cores {
 public:
  Cores() = default;
  Cores(const Cores&) = delete;
  Cores(Cores&&) = delete;
  Cores& operator=(const Cores&) = delete;
  Cores& operator=(Cores&&) = delete;
  virtual ~Cores() = default;

  virtual EncodedFields encode(DType dtype, ByteSpan elements, bool starts_tensor) = 0;
  /// Returns false if the core reports an error.
  virtual bool decode(const ChunkToDecode& chunk, std::span<std::uint8_t> elements) = 0;
};

}  // namespace gradwire::hardware::hhuff
