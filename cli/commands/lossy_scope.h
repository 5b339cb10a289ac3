// Which tensors of its inputs a lossy `compress` may change.
#pragma once

#include <cstddef>
#include <set>
#include <string>
#include <vector>

#include "commands/commands.h"
#include "formats/source.h"
#include "gradwire/sparing.h"
#include "io/paths.h"

namespace gradwire::cli {

class LossyScope {
 public:
  /// The arguments must outlive this. Throws Error(invalid_argument), here or for a pipe in
  /// select(), if a pattern of --exact or --lossy matches no tensor.
  LossyScope(const CompressFlags& flags, const InputSet& inputs, const RawLayout& raw);

  /// False for the files beside the arrays of a folder, which hold the state of its training.
  bool includes(const InputFile& file) const;
  /// A verdict for each tensor of the source.
  std::vector<Spared> select(const InputFile& file, const Source& source);
  /// Prints how many select() has spared, if any, less those that a budget has changed after all.
  void print_spared(std::size_t changed = 0) const;

 private:
  std::optional<bool> choice_for(const InputFile& file, const SourceTensor& tensor);
  void check_patterns() const;

  const CompressFlags* flags_;
  bool has_arrays_;
  bool is_one_file_;
  bool checks_in_select_ = false;
  std::set<std::string> unmatched_;
  std::size_t spared_ = 0;
};

}  // namespace gradwire::cli
