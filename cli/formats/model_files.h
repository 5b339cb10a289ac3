// Which files of a folder hold the weights of its model.
#pragma once

#include <string>
#include <vector>

#include "formats/tensor_files.h"

namespace gradwire::cli {

struct ModelFiles {
  std::vector<const TensorFile*> weights;   ///< in the order of TensorFiles::files()
  std::vector<const TensorFile*> left_out;  ///< the other files that hold numbers
  bool is_guess = false;                    ///< neither the user nor a loader's name has decided
};

/// The files that `patterns` match, or else those that Transformers would load, or else a guess.
/// Throws Error(invalid_argument) for a pattern that matches no tensors.
ModelFiles find_model_files(const TensorFiles& files, const std::vector<std::string>& patterns);

/// Names the files that were left out. Warns, and names --weights, if the choice may be wrong.
void report_model_files(const ModelFiles& model, bool is_chosen, bool is_quiet);

}  // namespace gradwire::cli
