// What LossyState keeps, for the exchanges that work on it.
// In: a spec, tensors by name.
// Out: their coders; all of it as bytes.
#pragma once

#include <map>
#include <mutex>
#include <set>
#include <string>
#include <unordered_map>

#include "gradwire/lossy.h"
#include "lossy/coder/team.h"
#include "methods/loop_monitor.h"
#include "methods/rules.h"

namespace gradwire::exchange {

/// Throws invalid_argument for a LossyStep::keep out of range.
void check_keep(std::optional<double> keep);

struct LossyParameters {
  LossyParameters(std::string_view text, int threads)
      : methods(text, lossy::Defaults::tuned),
        given(text),
        spec(methods.canonical()),
        team(threads) {}
  static LossyParameters& of(LossyState& state) noexcept { return *state.state_; }
  static const LossyParameters& of(const LossyState& state) noexcept { return *state.state_; }

  /// Held by every call that may run while another thread exchanges a bucket, unless it reads only
  /// what stays constant during a step. It is recursive because such calls use each other.
  mutable std::recursive_mutex mutex;
  lossy::MethodRules methods;
  std::string given;             ///< the spec as the program has written it
  std::string spec;              ///< canonical; `methods` follows the defaults of a loaded state
  std::uint64_t generation = 0;  ///< counts the changes that outdate buckets' plans or coders
  unsigned rank = 0, world = 1;
  std::uint64_t step = 0;
  std::optional<double> plain_bits;  ///< see limit_warm_up
  std::map<std::string, lossy::TensorCoder, std::less<>> coders;
  /// An index of `coders`, for the calls that name every tensor in every step.
  std::unordered_map<std::string_view, lossy::TensorCoder*> by_name;
  /// ineffective_spec_warning of `coders`, until they or `methods` change.
  mutable std::optional<std::string> ineffective_warning;
  std::set<std::string, std::less<>> always_exact;  ///< by LossyTensor::exact, whatever the method
  std::set<std::string, std::less<>> copies;        ///< see methods/copies.h
  bool copies_have_same_layout = true;
  /// Of names that no bucket has named yet.
  struct Loaded {
    std::vector<std::uint64_t> shape;
    bool is_exact = false;
    Bytes state;
  };
  std::map<std::string, Loaded, std::less<>> loaded;
  lossy::CoderTeam team;
  /// The values that this step has sent, and the most of any step since the scratch was freed.
  std::uint64_t values_in_step = 0, most_values = 0;
  lossy::LoopMonitor loop;
  bool saves_training = true;          ///< see lgc::save_training_separately
  bool is_kept_from_children = false;  ///< see methods/forks.h

  /// The tensor as its bucket has declared it.
  LossyTensor tensor_of(const lossy::TensorCoder& coder) const;
  bool can_slice(const LossyTensor& tensor, unsigned slices) const;

  /// The coder of a tensor, made when it is first named. Throws invalid_argument where the name
  /// stands for another shape, or was exact and is not now or the other way round.
  lossy::TensorCoder& coder(const LossyTensor& tensor);
};

/// MethodRules::plan, in which the `copies` that would drift are exact tensors. `state` outlives
/// the result.
ExchangeFactory plan_with_copies(LossyParameters& state, const LossyLayout& layout);

}  // namespace gradwire::exchange
