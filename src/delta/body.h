// Reference bodies (docs/spec/format.md 12): a tensor as its difference from another one.
// In: the elements of a tensor and of its reference; or the bytes of a body and the reference.
// Out: those bytes; or the tensor, in the place of its reference.
// Assumes: nothing of the bytes. Whether a delta pays is for the caller to see.
#pragma once

#include <span>
#include <variant>
#include <vector>

#include "delta/grid.h"
#include "frame/body_check.h"
#include "frame/tensor_body.h"
#include "stages/delta/chunk.h"

namespace gradwire::delta {

/// A tensor and its reference: as many bytes each, and an element at least.
struct Versions {
  DType dtype = DType::f32;
  std::span<const std::uint64_t> dims;
  ByteSpan reference, result;
  /// That steps are counted on, as grid_within has it; elements that differ are points of it.
  unsigned grid = kAllNumbers;
  bool hashes = true;  ///< are told, of both; ranks know by other means that they have the same
  /// If set, these rules serve unless they are empty. Then they are fitted so that they also serve
  /// later tensors of this dtype, which saves most of the time on small ones.
  Rules* shared_rules = nullptr;
};

/// Working memory of one thread; keeps its capacity.
template <template <typename> class Coder>
using ByWidth = std::variant<Coder<std::uint8_t>, Coder<std::uint16_t>, Coder<std::uint32_t>,
                             Coder<std::uint64_t>>;

struct EncodeMemory {
  std::vector<ByWidth<ChunkEncoder>> workers;
  std::vector<Bytes> pieces;  ///< of a batch of chunks
  Bytes chunks, section;
};

/// Appends a body and returns how many elements differ. A checksum covers `out` from `from` on.
std::uint64_t write_body(const Versions& versions, int threads, frame::BodyEnd end,
                         std::size_t from, EncodeMemory& memory, Bytes& out);

/// Whether it is worth trying if exact coding takes fewer bytes than the delta has.
bool may_be_less_exactly(const Versions& versions, std::size_t delta_bytes) noexcept;

/// A body that has been read; spans point into its bytes.
struct Body {
  frame::TensorHeader header;
  std::uint64_t reference_hash = 0, result_hash = 0;
  std::uint64_t changed = 0;  ///< elements
  unsigned grid = kAllNumbers;
  Rules rules;
  std::vector<frame::ChunkEntry> index;  ///< empty if nothing changed
  frame::Sections sections;
  bool is_checked = false;  ///< has a checksum

  ByteSpan chunk(std::size_t c) const noexcept {
    return sections[frame::Section::chunks].bytes.subspan(index[c].offset, index[c].length);
  }
};

/// Reads all but the chunks and compares the checksum. `bytes` run from the first that the checksum
/// covers to the end of the body. Demands that the tensor has at most `max_output` bytes (`limit`).
/// `hashes`: as it was written.
Body read_body(ByteSpan bytes, const frame::BodyPlace& place, std::uint64_t max_output,
               bool hashes = true);

struct DecodeMemory {
  std::vector<ByWidth<ChunkDecoder>> workers;
};

/// Throws invalid_argument for elements that are not the body's reference.
void check_reference(const Body& body, ByteSpan elements);
/// Replaces the reference, which has been checked, by the result. Throws corrupt for chunks that no
/// encoder makes, which a checksum does not let pass unless they were made by hand: the elements
/// are then neither the one nor the other. `verify`: the result's hash is compared.
void apply_body(const Body& body, std::span<std::uint8_t> elements, bool verify, int threads,
                DecodeMemory& memory);

}  // namespace gradwire::delta
