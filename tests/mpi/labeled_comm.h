#pragma once

#include <cstdlib>
#include <string>

#include "gradwire/mpi.h"

namespace gradwire::testing {

/// A new communicator, whose first call finds GRADWIRE_NODE set to `label` unless that is empty.
class LabeledComm {
 public:
  explicit LabeledComm(const std::string& label) {
    if (!label.empty()) setenv("GRADWIRE_NODE", label.c_str(), 1);
    MPI_Comm_dup(MPI_COMM_WORLD, &comm_);
  }
  ~LabeledComm() {
    unsetenv("GRADWIRE_NODE");
    MPI_Comm_free(&comm_);
  }
  LabeledComm(const LabeledComm&) = delete;
  LabeledComm& operator=(const LabeledComm&) = delete;
  LabeledComm(LabeledComm&&) = delete;
  LabeledComm& operator=(LabeledComm&&) = delete;

  MPI_Comm get() const noexcept { return comm_; }

 private:
  MPI_Comm comm_ = MPI_COMM_NULL;
};

/// A channel that has been dropped waits for its peers to do the same, and moves on only in later
/// calls. This makes such calls until the earlier tests' channels are gone.
inline void finish_farewells() {
  for (int round = 0; round < 3; ++round) {
    MPI_Barrier(MPI_COMM_WORLD);
    float value = 0;
    mpi::allreduce(MPI_IN_PLACE, &value, 1, MPI_FLOAT, MPI_SUM, LabeledComm("").get());
  }
}

}  // namespace gradwire::testing
