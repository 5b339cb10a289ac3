// Encodes a version from tensors in memory, which may be gone before the next one is published.
#pragma once

#include "files/versions/publisher.h"

namespace gradwire::files {

struct GivenTensor {
  std::string name;
  std::size_t first = 0;  ///< the index of the first tensor with the same memory
  double error = 0;       ///< the bound for its delta
};

struct TensorVersion {
  std::vector<GivenTensor> tensors;
  /// Returns a tensor by its index. It stays unchanged until the next call.
  std::function<TensorView(std::size_t)> read;
  CompressOptions options;
  std::size_t expected_bytes = 0;  ///< of all tensors; only speed depends on it
  /// As EncodedFile::save.
  std::function<bool(const SharedBytes&, const std::string& name, bool must_be_new)> save;
};

/// An Encode that reads each tensor once. It also encodes the version as a whole, which is the next
/// one's base, and frees its own base meanwhile.
EncodedVersion encode_tensors(const TensorVersion& version, const versioning::Plan& plan,
                              StoredVersion* base);

}  // namespace gradwire::files
