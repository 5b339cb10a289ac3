// The `tensor` section (docs/spec/format.md 2.1, 3.1, 5, 6.1): shape, pipeline and its
// parameters. In: the section's bytes, or a filled header. Out: a checked header, or bytes.
// Assumes: nothing of the bytes; a header that read_tensor_header returns is safe to size buffers
// from once `elements` has been held against the output budget.
#pragma once

#include <array>
#include <vector>

#include "base/bytes.h"
#include "base/pipeline_parameters.h"
#include "gradwire/dtype.h"

namespace gradwire::frame {

inline constexpr std::size_t kMaxDimensions = 32;
inline constexpr std::uint32_t kMaxChunkElements = 65536;
/// These bound a chunk of pipeline `repeats`: its decoded size, and that size over its length.
inline constexpr std::size_t kMaxRepeatsChunkBytes = std::size_t{1} << 25U;
inline constexpr std::size_t kMaxRepeatsRatio = 32768;
inline constexpr std::uint32_t kMaxFastColumns = 65536;
inline constexpr unsigned kMaxStreamsLog2 = 5;

enum class Pipeline : std::uint8_t {
  planes = 0,
  scaled = 1,
  kernels = 2,
  low_rank = 3,
  reference = 4,
  lossy = 5,
  grid = 6,     ///< a reference body whose steps are counted on a grid
  cascade = 7,  ///< level 0
  repeats = 10,
  hybrid_huffman = 11,
};
enum class PlaneMode : std::uint8_t { raw = 0, constant = 1, coded = 2 };

struct PlaneParameters {
  PlaneMode mode = PlaneMode::raw;
  std::uint8_t value = 0;  ///< the constant, or the table index
};

struct TensorHeader {
  DType dtype = DType::f32;
  std::vector<std::uint64_t> dims;
  std::uint64_t elements = 1;
  Pipeline pipeline = Pipeline::planes;
  std::uint32_t chunk_elements = kMaxChunkElements;
  unsigned streams_log2 = 3;
  ScaledParameters scaled;
  std::array<PlaneParameters, 8> planes{};
  KernelParameters kernels;
  std::uint32_t fast_columns = 0;  ///< row length of pipeline cascade; 0: no prediction
  /// The common factor of pipeline `scaled` times 2^32, or 0. With one, the stored pipeline id
  /// is 8.
  std::uint32_t factor = 0;
  std::uint8_t correction_table = 0;

  std::size_t element_bytes() const noexcept { return element_size(dtype); }
  std::uint64_t bytes() const noexcept { return elements * element_bytes(); }
  std::uint64_t chunk_count() const noexcept {
    return (elements + chunk_elements - 1) / chunk_elements;
  }
  std::uint64_t rows() const noexcept {
    return (elements + scaled.origin + scaled.columns - 1) / scaled.columns;
  }
  /// Elements of chunk c.
  std::uint32_t chunk_size(std::uint64_t c) const noexcept {
    const std::uint64_t left = elements - c * chunk_elements;
    return left < chunk_elements ? static_cast<std::uint32_t>(left) : chunk_elements;
  }
};

constexpr bool is_reference_body(Pipeline pipeline) noexcept {
  return pipeline == Pipeline::reference || pipeline == Pipeline::grid;
}
/// The checksums of these pipelines cover a chunk's coded bytes, and the others' its elements.
constexpr bool checks_coded_bytes(Pipeline pipeline) noexcept {
  return pipeline == Pipeline::cascade || pipeline == Pipeline::hybrid_huffman;
}
/// Pipelines whose bodies are not those of section 2: what follows the pipeline is theirs to read.
constexpr bool has_own_body(Pipeline pipeline) noexcept {
  return pipeline == Pipeline::lossy || is_reference_body(pipeline);
}

/// Of a body of its own kind (docs/spec/format.md 11, 12) what stands before its parameters;
/// `in` is then there.
TensorHeader read_tensor_header(ByteReader& in);
void write_tensor_header(const TensorHeader& header, ByteWriter& out);

}  // namespace gradwire::frame
