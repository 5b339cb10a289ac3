// Which tensors of its inputs a lossy `compress` may change.
#pragma once

#include <cstddef>
#include <vector>

#include "formats/source.h"
#include "io/paths.h"

namespace gradwire::cli {

class LossyScope {
 public:
  /// `takes_all`: small tensors, scales and optimizer state too.
  LossyScope(const InputSet& inputs, bool takes_all);

  /// False for the files beside the arrays of a folder, which hold the state of its training.
  bool includes(const InputFile& file) const;
  /// By tensor of the source, whether it may change.
  std::vector<bool> select(const InputFile& file, const Source& source);
  /// Prints how many select() has left out, if any.
  void print_spared() const;

 private:
  bool has_arrays_;
  bool takes_all_;
  std::size_t spared_ = 0;
};

}  // namespace gradwire::cli
