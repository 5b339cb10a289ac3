#include "mpi/plans.h"

#include <algorithm>

#include "base/formatted.h"
#include "exchange/exact/pieces.h"

namespace gradwire::mpi {
namespace {

/// Runs of whole rows with at most `split_elements` elements.
std::vector<std::vector<BucketTensor>> split(const Options& options) {
  const std::vector<exchange::Shard> whole =
      exchange::cut_bucket(options.tensors, 1, options.split_elements);
  std::vector<std::vector<BucketTensor>> runs;
  for (const exchange::Piece& run : whole[0]) {
    std::vector<BucketTensor>& tensors = runs.emplace_back();
    for (const exchange::Part& part : run.parts) tensors.push_back({part.shape});
  }
  return runs;
}

Plan make_plan(const Call& call, std::string key, const Group& group,
               const std::vector<std::uint32_t>& nodes) {
  ExchangeOptions options = call.exchange_options();
  options.nodes = nodes;
  Plan plan{std::move(key), {}};
  for (std::vector<BucketTensor>& tensors : split(call.options)) {
    const auto index = static_cast<std::uint32_t>(plan.buckets.size());
    plan.buckets.emplace_back(index, call.dtype, std::move(tensors), group.rank, group.world,
                              options);
  }
  return plan;
}

}  // namespace

const std::vector<std::uint32_t>& Plans::nodes() {
  if (nodes_.empty() && !identities_.empty()) nodes_ = find_nodes(identities_);
  return nodes_;
}

Multiplexer& Plans::multiplexer(const Group& group) {
  // MPI tells a message's length before it is received, so the multiplexer need neither split nor
  // pack messages.
  if (!multiplexer_) {
    multiplexer_.emplace(
        group.rank, group.world,
        MultiplexerOptions{.segment_bytes = kLargestSegment, .coalesce = false, .nodes = nodes()});
  }
  return *multiplexer_;
}

Plan& Plans::find(const Call& call, const Group& group) {
  std::string key =
      formatted("{}threads {}\n", call.describe_data(), call.exchange_options().compress.threads);
  const auto found = std::ranges::find(plans_, key, &Plan::key);
  if (found != plans_.end()) {
    plans_.splice(plans_.begin(), plans_, found);
  } else {
    plans_.push_front(make_plan(call, std::move(key), group, nodes()));
    if (plans_.size() > kMost) plans_.pop_back();
  }
  return plans_.front();
}

}  // namespace gradwire::mpi
