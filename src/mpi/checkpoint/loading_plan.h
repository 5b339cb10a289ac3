// Matches one object's weights, buffers, optimizers and schedulers with a checkpoint's, by name.
#pragma once

#include <map>

#include "mpi/checkpoint/run.h"
#include "mpi/checkpoint/stored_run.h"

namespace gradwire::mpi {

/// A stored tensor's number, and where it goes.
using Delivery = std::pair<std::size_t, detail::Place>;

class LoadingPlan {
 public:
  /// It changes nothing, and throws invalid_argument if the checkpoint does not fit. The arguments
  /// must outlive it.
  LoadingPlan(const RunOutline& outline, const runs::ObjectIndex& saved, const RunMember& member);

  /// Returns the numbers of all stored tensors that it may load.
  const std::vector<std::size_t>& needed() const noexcept { return needed_; }
  /// Returns the optimizers that load themselves, each after the number of its stored bytes.
  const auto& opaque() const noexcept { return opaque_; }
  /// Gives the other optimizers new states, which the deliveries must then fill.
  std::vector<Delivery> begin();

 private:
  std::optional<std::size_t> find(bool is_of_model, const std::string& name) const;
  void add(std::size_t number, detail::Place place);
  void match_model();
  void match_schedulers();
  void match_optimizer(std::size_t k);
  void match_options(const detail::HeldOptimizer& own, std::size_t k);

  const RunOutline* outline_;
  const runs::ObjectIndex* saved_;
  const RunMember* member_;
  detail::Inventory inventory_;
  /// These are the object's tensors, by their archives and their names without the prefix.
  std::map<std::pair<bool, std::string>, std::size_t> stored_;
  std::vector<std::size_t> needed_;
  std::vector<Delivery> deliveries_;
  std::vector<std::pair<std::size_t, detail::HeldOptimizer>> opaque_;
  std::vector<std::pair<std::string, detail::HeldWeight>> states_;  ///< Each has its prefix.
  std::vector<std::string> warnings_;
};

}  // namespace gradwire::mpi
