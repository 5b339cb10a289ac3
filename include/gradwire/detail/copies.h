// How a model's copies travel between ranks. The library implements this on bytes, and
// libtorch/replica.h supplies LibTorch's tensors and optimizers.
#pragma once

#include "gradwire/detail/averager.h"

namespace gradwire::mpi::detail {

/// Its public functions are collective.
class Copies : public Contents {
 public:
  /// The averager must outlive it.
  explicit Copies(Averager& averager) : averager_(&averager), rank_(averager.rank()) {}

  void broadcast(int root);
  void broadcast_buffers();
  /// Call it after an optimizer's step. Those of these weights that have turned out to differ
  /// between the ranks become rank 0's, and so does their state in each optimizer.
  void mend_weights(std::span<const std::size_t> numbers);

 private:
  void agree(std::string_view name, const std::function<std::string()>& work);
  void broadcast(const std::string& name, const std::function<std::vector<Place>()>& select,
                 int root);
  /// Returns false if it cannot be saved.
  bool broadcast(const HeldOptimizer& optimizer, int root);
  void mend_states(const std::vector<const HeldWeight*>& weights);

  /// See WeightReader.
  virtual DType read_weights(std::size_t number, std::size_t first, std::size_t stride,
                             std::span<double> values) = 0;

  Averager* averager_;
  int rank_;
  std::vector<bool> is_copyable_;  ///< It tells for each optimizer how its last broadcast went.
};

}  // namespace gradwire::mpi::detail
