// The factor that turns the plain mean over the ranks into the mean over their samples.
#pragma once

#include "mpi/control/attendance.h"

namespace gradwire::mpi {

struct Weighting {
  /// Each rank's number is that of its samples. Equal numbers give exactly 1, and none give 0.
  static Weighting of(const Attendance& attendance, unsigned rank) {
    const auto ranks = static_cast<unsigned>(attendance.slots.size());
    double total = 0;
    bool is_even = true;
    for (unsigned other = 0; other < ranks; ++other) {
      total += static_cast<double>(attendance.number_of(other));
      is_even &= attendance.number_of(other) == attendance.number_of(rank);
    }
    if (is_even) return {.factor = total > 0 ? 1.0 : 0.0};
    const auto own = static_cast<double>(attendance.number_of(rank));
    return {.factor = own * ranks / total, .is_even = false};
  }

  /// This rank's gradients are multiplied by it before they are sent, so residuals keep the unit of
  /// the means. With 0 they are replaced by zeros, whatever they are.
  double factor = 1;
  bool is_even = true;  ///< No rank has a factor above 1. All ranks know that alike.
};

}  // namespace gradwire::mpi
