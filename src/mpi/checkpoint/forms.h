// The forms of detail::HostValues, and how an archive holds such tensors.
#pragma once

#include "base/bytes.h"
#include "base/sink.h"
#include "gradwire/compress.h"
#include "gradwire/detail/inventory.h"

namespace gradwire::mpi {

/// A tensor that an archive cannot describe, such as a sparse one, is stored as bytes. Its form
/// precedes it, under its name with this suffix.
inline constexpr std::string_view kFormSuffix = ".gradwire:form";

struct Form {
  /// Throws corrupt or truncated.
  static Form parse(ByteSpan bytes);
  /// Returns the form of a dense tensor.
  static Bytes of(DType dtype, std::span<const std::uint64_t> shape);

  std::vector<std::uint64_t> shape;
  std::int64_t type = 0;       ///< This is LibTorch's number for its first component.
  std::optional<DType> dtype;  ///< It is set if that and the shape describe the tensor.
};

/// Returns a place for a dense tensor in host memory, which loading overwrites but cannot cast.
detail::Place place_of_tensor(std::string name, DType dtype, std::span<const std::uint64_t> shape,
                              std::span<std::uint8_t> values);
/// Returns a place for bytes, which must outlive it.
detail::Place place_for_saving(std::string name, ByteSpan bytes);
/// `take` gets bytes of any size.
detail::Place place_for_loading(std::string name, std::function<void(ByteSpan)> take);

/// Writes an archive from its first byte to its last, with one tensor in memory at a time.
/// Returns its hash for Index::model_hash.
std::uint64_t write_archive(std::span<const detail::Place> places, const ByteSink& sink);

}  // namespace gradwire::mpi
