// The factor that turns the plain mean over the ranks into the mean over their samples.
#pragma once

#include "mpi/control/attendance.h"
#include "training/host/lossy_means.h"

namespace gradwire::mpi {

/// Each rank's number is that of its samples. Equal numbers give exactly 1, and none give 0.
inline training::host::Weighting weighting_of(const Attendance& attendance, unsigned rank) {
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

}  // namespace gradwire::mpi
