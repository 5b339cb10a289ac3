// A checkpoint folder of either format, as a rank reads it.
#pragma once

#include <functional>

#include "base/bytes.h"
#include "store/run_reader.h"

namespace gradwire::mpi {

/// The caller's bytes of GradientAverager::save_checkpoint have this name.
inline constexpr const char* kModelBytesName = "bytes";

inline void write_sized(ByteSpan bytes, ByteWriter& out) {
  out.varint(bytes.size());
  out.bytes(bytes);
}

template <typename Container>
Container read_sized(ByteReader& in) {
  const ByteSpan bytes = in.bytes("field", in.varint("size of a field"));
  return {bytes.begin(), bytes.end()};
}

struct StoredTensor {
  bool is_of_model = true;  ///< Otherwise it is an optimizer's or a scheduler's.
  std::string name;
  Bytes form;
  std::uint64_t bytes = 0;
};

/// What every rank learns of a checkpoint.
struct RunOutline {
  static RunOutline parse(ByteSpan bytes);
  Bytes bytes() const;
  std::filesystem::path state_path(const std::filesystem::path& folder, std::size_t object,
                                   std::size_t rank) const;

  bool is_first_format = false;
  std::uint64_t generation = 0;
  runs::Index index;
  std::vector<StoredTensor> tensors;
};

/// Each verifies a tensor, and writes its bytes.
using TensorReaders = std::vector<std::function<void(std::span<std::uint8_t>)>>;

struct StoredRun {
  RunOutline outline;
  TensorReaders readers;
  runs::HeldFiles held;
};

/// Returns nothing if the folder is missing or has no checkpoint. Throws Error(io) if the path is
/// that of anything else. `warning` gets what it has passed over.
std::optional<StoredRun> open_run(const std::filesystem::path& folder, std::string& warning);
StoredRun open_run(runs::Checkpoint checkpoint);

}  // namespace gradwire::mpi
