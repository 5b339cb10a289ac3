// Jobs whose link changes its rate, its round trip or both while they run.
#pragma once

#include "program.h"

namespace gradwire::simulator {

struct ChangingJob {
  Program setting;                ///< It has the first link and its steps, but no operations.
  std::vector<Operation> layers;  ///< Each step runs these.
  std::vector<Path> later_paths;
};

/// A job's speed once it has had some steps on its last link.
struct Recovery {
  std::size_t steps = 0;
  double of_new_job = 0;  ///< This job has started on the last link.
  double of_plain_sockets = 0;
  bool is_complete = false;
};

ChangingJob draw_changing_job(Seed& seed);
/// Gives the job more and more steps, until it has recovered or its time is up.
Recovery measure_recovery(Seed& seed, const ChangingJob& job);
std::string describe(const ChangingJob& job);

}  // namespace gradwire::simulator
