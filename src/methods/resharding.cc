// The functions of LossyState that turn saved states into one for another rank or world size.

#include <algorithm>
#include <deque>

#include "base/fail.h"
#include "exchange/exact/pieces.h"
#include "methods/inheritance.h"
#include "methods/saved_state.h"
#include "methods/state.h"

namespace gradwire::lossy {
namespace {

/// The spec of a saved state, with the names of the run's rules if it has the run's methods.
std::string with_names_of_run(const SavedState& saved, std::string_view spec) {
  const MethodRules run(spec, Defaults::tuned);
  const MethodRules theirs(saved.spec, saved.defaults);
  if (!run.has_methods_of(theirs) || run.has_names_of(theirs)) return saved.spec;
  std::vector<RuleLine> lines(run.lines().begin(), run.lines().end());
  for (std::size_t i = 0; i < lines.size(); ++i) lines[i].spec = theirs.lines()[i].spec;
  return join_rules(lines);
}

/// Parses the states of the ranks first, first + stride, ... of one run, after the same step.
std::vector<SavedState> parse_ranks(std::span<const Bytes> states, unsigned first,
                                    unsigned stride) {
  if (states.empty()) fail(ErrorKind::invalid_argument, "merge: no state given");
  std::vector<SavedState> ranks;
  for (const Bytes& bytes : states) ranks.push_back(parse_state(bytes));
  const SavedState& front = ranks.front();
  const bool is_new_rank = first >= front.world;
  const std::size_t count = is_new_rank ? 1 : (front.world - first - 1) / stride + 1;
  for (std::size_t k = 0; k < ranks.size(); ++k) {
    const SavedState& one = ranks[k];
    if (ranks.size() != count || one.world != front.world ||
        (!is_new_rank && one.rank != first + k * stride))
      fail(ErrorKind::invalid_argument, "merge: state {} of {} belongs to rank {} of {}", k,
           ranks.size(), one.rank, one.world);
    if (one.spec != front.spec) refuse_spec(one, front.spec);
    if (one.defaults != front.defaults)
      fail(ErrorKind::invalid_argument,
           "merge: ranks {} and {} use the defaults of different releases", front.rank, one.rank);
    if (one.step != front.step || one.tensors.size() != front.tensors.size())
      fail(ErrorKind::invalid_argument,
           "merge: rank {} has {} tensors after step {}, rank {} has {} after step {}", one.rank,
           one.tensors.size(), one.step, front.rank, front.tensors.size(), front.step);
    if (!std::ranges::equal(one.shared, front.shared))
      fail(ErrorKind::invalid_argument, "merge: ranks {} and {} have different networks",
           front.rank, one.rank);
  }
  return ranks;
}

/// The state of a new rank: `base`, with the residuals of those of `ranks` that it inherits.
Bytes merged_state(const SavedState& base, const std::vector<SavedState>& ranks, unsigned rank,
                   unsigned world) {
  const MethodRules methods(base.spec, base.defaults);
  SavedState merged = base;
  merged.rank = rank;
  merged.world = world;
  merged.tensors.clear();
  std::deque<Bytes> states;
  for (const auto& [name, first] : base.tensors) {
    if (was_exempt_stack(methods, name, first)) continue;
    const LossyTensor tensor{.name = name, .shape = first.shape, .exact = first.is_exact};
    const auto loaded = [&](ByteSpan state) {
      TensorCoder coder = methods.of(tensor.name).make_coder(tensor, rank, world);
      coder.load(state);
      return coder;
    };
    std::deque<TensorCoder> coders;
    std::vector<Heir::Ancestor> inherited;
    for (const SavedState& one : ranks) {
      const auto found = one.tensors.find(name);
      if (found == one.tensors.end())
        fail(ErrorKind::invalid_argument, "merge: rank {} has no state for {}", one.rank, name);
      check_shape(name, first.shape, found->second.shape);
      check_exact(name, first.is_exact, found->second.is_exact);
      if (one.rank % world != rank) continue;
      inherited.push_back({
          .coder = &coders.emplace_back(loaded(found->second.state)),
          .shard = Shard::whole(tensor.shape, one.rank, one.world),
      });
    }
    TensorCoder coder = methods.of(tensor.name).make_coder(tensor, rank, world);
    Heir heir(coder, Shard::whole(tensor.shape, rank, world), base.world);
    heir.take_shared(loaded(first.state));
    heir.take(inherited);
    heir.finish();
    const Bytes& state = states.emplace_back(coder.save());
    merged.tensors.emplace(
        name, SavedTensor{.shape = first.shape, .is_exact = first.is_exact, .state = state});
  }
  return serialize_state(merged);
}

}  // namespace
}  // namespace gradwire::lossy

namespace gradwire {

std::vector<std::uint8_t> LossyState::merge(std::span<const std::vector<std::uint8_t>> old,
                                            unsigned rank, unsigned world) {
  exchange::check_rank(rank, world);
  const std::vector<lossy::SavedState> ranks = lossy::parse_ranks(old, 0, 1);
  return lossy::merged_state(ranks[rank % ranks.size()], ranks, rank, world);
}

std::vector<std::uint8_t> LossyState::without_tensors(std::span<const std::uint8_t> saved) const {
  lossy::SavedState state = lossy::parse_state(saved);
  if (state.spec != spec()) state.spec = lossy::with_names_of_run(state, spec());
  state.rank = state_->rank;
  state.world = state_->world;
  state.tensors.clear();
  return lossy::serialize_state(state);
}

std::vector<std::uint8_t> LossyState::without_residuals(std::span<const std::uint8_t> saved,
                                                        unsigned rank, unsigned world) {
  exchange::check_rank(rank, world);
  return lossy::merged_state(lossy::parse_state(saved), {}, rank, world);
}

std::vector<std::uint8_t> LossyState::inherit(std::span<const std::vector<std::uint8_t>> old,
                                              unsigned rank, unsigned world) {
  exchange::check_rank(rank, world);
  const std::vector<lossy::SavedState> ranks = lossy::parse_ranks(old, rank, world);
  return lossy::merged_state(ranks.front(), ranks, rank, world);
}

}  // namespace gradwire
