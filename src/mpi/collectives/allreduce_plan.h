// Chooses the algorithm of a lossless all-reduce, from facts that all ranks share, and keeps what
// the next one of the same buffer can use again. All algorithms give the same bits.
#pragma once

#include "mpi/collectives/half_overflows.h"
#include "mpi/collectives/shared_sum.h"

namespace gradwire::mpi {

/// When an all-reduce is coded.
enum class Coding : std::uint8_t { never, if_it_pays, always };

/// Returns the options of the coder: an unset level is 0, unless they ask for a coding that level 0
/// lacks.
CompressOptions effective_options(CompressOptions options);

class AllreducePlan {
 public:
  /// `index` names it in errors. Of the options it takes neither `tensors` nor `compress`.
  AllreducePlan(const Communicator& communicator, std::uint32_t index, DType dtype,
                std::vector<BucketTensor> tensors, const Options& options);

  /// Tells whether each node adds its ranks in shared memory, after which the owners of the sums
  /// exchange them with their counterparts.
  static bool is_by_node(const Communicator& communicator, SumOrder order) {
    return !communicator.topology().is_flat() && order == SumOrder::node &&
           communicator.shares_memory();
  }

  std::size_t bytes() const noexcept { return rule_.bucket_elements * element_size(rule_.dtype); }
  Algorithm algorithm(bool codes) const;
  /// Tells whether it can fail once it has been made, other than by an error of MPI.
  bool may_fail(bool codes) const;

  /// The plan must outlive the result, and has one at a time. Without `compress` it does not code.
  /// A mean in f16 repairs its overflows from `terms`, which are by default its input.
  std::unique_ptr<Sequence> start(Context& context, Buffers buffers,
                                  const std::optional<CompressOptions>& compress,
                                  std::optional<HalfOverflows::Terms> terms = {});

 private:
  bool is_half_mean() const noexcept { return rule_.dtype == DType::f16 && rule_.mean; }
  void add_by_node(Sequence& sequence, Context& context, Buffers buffers,
                   const std::optional<CompressOptions>& compress);
  std::unique_ptr<Collective> coded(Context& context, Buffers buffers, CompressOptions compress);

  const Communicator* communicator_;
  std::uint32_t index_;
  exchange::AdditionRule rule_;
  Route route_;
  std::uint32_t piece_elements_;
  bool is_by_node_;
  Ownership ownership_;
  /// These are the ranks with which this one exchanges, and what: its share, or else all.
  std::vector<unsigned> parties_;
  std::vector<BucketTensor> tensors_;
  std::size_t offset_ = 0;
  std::optional<ExchangeBucket> bucket_;
  CompressOptions bucket_options_;
};

}  // namespace gradwire::mpi
