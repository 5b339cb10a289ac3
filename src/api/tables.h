// The maintainers' tool that made the built-in code tables (docs/spec/format.md 4.5). No option
// accepts its result. Frames do not name their table family, so a library that is rebuilt with
// another family cannot exchange frames with other builds.
#pragma once

#include <cstdint>
#include <memory>
#include <span>
#include <string>
#include <vector>

#include "gradwire/compress.h"

namespace gradwire {

/// Collects the symbol histograms that the encoder makes of tensors, then groups them: K-means over
/// probability vectors, each assigned to the table that codes it shortest.
class TableTrainer {
 public:
  explicit TableTrainer(const CompressOptions& options = {});
  ~TableTrainer();
  /// Adds a tensor whole and in pieces of 0.5 KiB to 64 KiB, so that small tensors are represented.
  void add(const TensorView& tensor);
  /// The text of static_family.inc: up to `tables` tables an alphabet, with `provenance` as a
  /// comment.
  std::string family(unsigned tables, const std::string& provenance) const;

 private:
  struct State;
  std::unique_ptr<State> state_;
};

}  // namespace gradwire
