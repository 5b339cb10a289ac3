// What every lossy exchange works with. A LossyCall is one step of one bucket: its tensors, the
// ranks, and the threads and scratch memory. Through it a method takes each tensor's values and
// puts its mean, without knowing whether the bucket lies in host memory or arrives in pieces.
#pragma once

#include <map>

#include "exchange/lossy/pieces.h"
#include "exchange/protocol/flows.h"
#include "gradwire/exchange.h"
#include "lossy/codec/elements.h"
#include "lossy/coder/encode.h"
#include "lossy/coder/team.h"

namespace gradwire::exchange {

/// The floats of each tensor of a round, and whether it is a factor.
using RoundLayout = std::vector<std::pair<std::uint64_t, bool>>;
/// The lossless buckets of rounds, by what they carry. They last from step to step.
using RoundBuckets = std::map<RoundLayout, ExchangeBucket>;

// NOLINTNEXTLINE(*-use-enum-class): they are compared with the numbers in headers
enum LossyPhase : std::uint8_t { kToOwners = 1, kFromOwners = 2, kToAll = 3 };

/// Up to this length, the lossless codec finds too little in a vector to repay its planning.
inline constexpr std::uint64_t kShortVector = 8192;

/// The gradient of a tensor that has not gone into a residual.
inline std::span<std::uint8_t> elements_of(const LossyPart& part) {
  return part.buffer->elements(part.begin.value_or(0), part.n);
}
inline void store_mean(std::span<const float> mean, const LossyPart& part) {
  part.buffer->put(part.begin.value_or(0), mean);
}
/// `store_mean` for a tensor that was sent losslessly. It first applies DGC's momentum, in place.
void store_exact_mean(std::span<float> mean, const LossyPart& tensor);

// These are views, which are copied freely. What they refer to outlives the exchange.
// NOLINTBEGIN(*-avoid-const-or-ref-data-members, *-member-init)
struct LossyCall {
  std::span<const LossyPart> tensors;
  lossy::CoderTeam& team;
  lossy::CoderMemory& memory;
  DType dtype;
  lossy::CoderStep step;
  Place place;
  unsigned rank, world;
  const Roles& roles;
  RoundBuckets& buckets;

  FlowShape flow(LossyPhase phase, std::size_t turns) const;

  /// Whether the tensor is sent losslessly in this step, by all ranks.
  bool is_exact(const LossyPart& part) const { return part.coder->is_dense(step.step); }
  std::size_t bytes(const LossyPart& part) const { return part.n * element_size(dtype); }
  /// Returns `elements_of` in f32. It is valid until the next call on this thread, by any bucket.
  std::span<const float> gradient(const LossyPart& part) const {
    return lossy::as_floats(elements_of(part), dtype, memory.widened);
  }

  /// Adds the part's whole tensor to its residual, if it has one and that has not been done.
  /// Returns and throws as TensorCoder::add does.
  bool add_gradient(const LossyPart& part) const;
  /// What to compress, after `add_gradient`: the residual, or without one the gradient.
  std::span<const float> values(const LossyPart& part) const;
  /// Both, for a method that refuses values that are not finite.
  std::span<const float> take(const LossyPart& tensor) const;

  // These are for a tensor that is sent losslessly although its method could compress it.
  /// Throws invalid_argument for a gradient that is not finite, unless the pipeline passes it on.
  void check_finite(const LossyPart& tensor) const;
  /// Replaces the gradient by all that is due, with the residual and the method's momentum.
  void deliver_residual(const LossyPart& tensor) const;
};

/// A call, with the counters of the exchange that serves it.
struct LossyWork : LossyCall {
  ExchangeStats& stats;

  /// Appends the body of a part with its length in front, and counts its bytes. `memory.sent` then
  /// has what the body decodes to, if the coder keeps that.
  void encode(const LossyPart& part, Bytes& payload) const;
  /// Returns a lossless body, which is valid until the next one. `is_fast`: at level 0.
  ByteSpan exact_body(ByteSpan elements, std::span<const std::uint64_t> shape, bool is_fast) const;
  ByteSpan exact_body(const LossyPart& part) const;
  /// Selects and rounds without a body. Returns the values at `memory.selected.indices`.
  std::span<const float> select(const LossyPart& tensor) const;

  using Task = std::function<void(std::size_t index, const LossyWork& own)>;
  /// Runs a task for each of `sizes`, in elements, on the team's threads; see CoderTeam::run.
  /// `own` has that thread's scratch memory and byte counters.
  void for_each(std::span<const std::uint64_t> sizes, const Task& task) const;
  void for_each_tensor(const Task& task) const;
  /// `add_gradient` for all tensors. Threads may then work on different ranges of one tensor.
  void add_gradients() const;
};
// NOLINTEND(*-avoid-const-or-ref-data-members, *-member-init)

/// Without any flow the rank is alone, and the exchange is done from the start.
class LossyFlows final : public Flows {
 public:
  using Flows::failure;
};

/// Starts a bucket's exchange in each step. It outlives the exchanges.
using ExchangeFactory = std::function<std::unique_ptr<Exchange>(const LossyCall&)>;

/// What is known of a bucket before its first step.
struct LossyLayout {
  std::vector<LossyPart> tensors;
  DType dtype = DType::f32;
  unsigned world = 1;
};

// The generic aggregation schemes. Each tensor follows the pipeline of its own coder.
ExchangeFactory plan_gather(const LossyLayout& layout);
ExchangeFactory plan_two_shot(const LossyLayout& layout);
/// The first half of two shots, after which each rank has the mean of its shard. Rank r's has
/// `elements` from element `firsts[r]` of the bucket on. With error feedback, the shards must cover
/// the tensors.
ExchangeFactory plan_scatter(const LossyLayout& layout, std::span<const std::uint64_t> firsts,
                             std::uint64_t elements);

/// Appends a body with its length in front.
void append_body(ByteSpan body, Bytes& payload);
/// The same, and counts its bytes. `asked` is the number of elements that were to be sent.
void append_body(ByteSpan body, const lossy::BodyBytes& bytes, std::uint64_t asked,
                 LossyBytes& total, Bytes& payload);
/// Throws corrupt or truncated where there is none.
ByteSpan next_body(ByteReader& in);
/// Decoders read a few bytes past the end of a payload, so one that is kept needs that slack.
void append_slack(Bytes& payload);
ByteSpan without_slack(const Bytes& payload);

}  // namespace gradwire::exchange
