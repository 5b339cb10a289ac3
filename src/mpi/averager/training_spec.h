// What a spec string asks of a GradientAverager.
#pragma once

#include <optional>
#include <string>
#include <string_view>

#include "gradwire/dtype.h"
#include "gradwire/options.h"
#include "mpi/averager/advice.h"

namespace gradwire::mpi {

struct TrainingSpec {
  /// Throws invalid_argument for a spec that cannot average gradients over MPI.
  static TrainingSpec parse(std::string_view text, Advice& advice);

  std::string text;  ///< Ranks compare it. That of a lossy method is canonical.
  bool is_lossy = false;
  CompressOptions compress = {.level = 0};  ///< It codes all that no lossy method takes.
  std::optional<DType> cast;                ///< Wider gradients are rounded to it first.

  // These describe a lossy method and its rules.
  bool has_state = false;
  bool has_own_momentum = false;
  float implied_momentum = 0;  ///< The method applies it although the spec does not state it.
  bool has_warned_of_delay = false;
};

}  // namespace gradwire::mpi
