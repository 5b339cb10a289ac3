// The transaction of a lossless `allreduce`.
#pragma once

#include <variant>

#include "mpi/collectives/ballot_sum.h"
#include "mpi/control/transaction.h"

namespace gradwire::mpi {

class AllreduceCall final : public Transaction {
 public:
  /// These are as the caller has given them, and are checked when the call begins.
  struct Arguments {
    const void* sendbuf = MPI_IN_PLACE;
    void* recvbuf = nullptr;
    MPI_Count count = 0;
    std::variant<DType, MPI_Datatype> datatype;
    MPI_Op op = MPI_SUM;
    /// It stands in for MPI_Allreduce: it has no time limit, and declines device memory. All ranks
    /// then still have their input.
    bool is_drop_in = false;
  };

  /// The options and the name must outlive it.
  AllreduceCall(const Arguments& arguments, const Options& options,
                std::string_view name = "allreduce");

 private:
  std::string_view name() const override { return name_; }
  bool has_time_limit() const override { return !arguments_.is_drop_in; }
  Proposal propose() override;
  std::string describe() const override;
  bool supply() override;
  void finish(std::size_t id) override { running_bytes_ -= id; }

  void check_arguments() const;
  std::uint64_t signature() const;
  CallPlan& plan();
  Way way();

  Arguments arguments_;
  const Options* options_;
  std::string_view name_;
  std::optional<Error> type_error_;
  DType dtype_ = DType::f32;
  CompressOptions compress_;
  Coding coding_;
  Buffers buffers_;
  std::uint64_t signature_ = 0;
  CallPlan* plan_ = nullptr;  ///< A call that fits into the ballot needs none.
  bool codes_ = false;
  std::optional<BallotSum> small_;
  std::optional<HalfOverflows::Terms> terms_;  ///< A small mean in f16 keeps them.
  std::size_t started_runs_ = 0, started_bytes_ = 0, running_bytes_ = 0;
};

}  // namespace gradwire::mpi
