// What the ways of a lossy mean have in common: a bucket's memory, bodies in payloads, a piece's
// payloads from all ranks.
// In: tensors and runs of a bucket; bodies.
// Out: their floats; payloads of pieces, and back.
// Assumes: what is given by reference outlives it.
#pragma once

#include <functional>
#include <map>
#include <span>
#include <vector>

#include "exchange/lossy/pieces.h"
#include "exchange/protocol/flows.h"
#include "gradwire/exchange.h"
#include "lossy/codec/elements.h"

namespace gradwire::exchange {

/// The floats of each tensor of a round, and whether it is a factor.
using RoundLayout = std::vector<std::pair<std::uint64_t, bool>>;
/// The buckets of rounds, by what they carry: they last from step to step.
using RoundBuckets = std::map<RoundLayout, ExchangeBucket>;

enum LossyPhase : std::uint8_t { kToOwners = 1, kFromOwners = 2, kToAll = 3 };

/// One call of LossyBucket::reduce.
struct LossyCall {
  const std::vector<LossyPart>& tensors;
  lossy::CoderMemory& memory;
  DType dtype;
  std::uint8_t* data;
  lossy::CoderStep step;
  Place place;
  unsigned rank, world;
  const Roles& roles;
  RoundBuckets& buckets;

  FlowShape flow(LossyPhase phase, std::size_t turns) const {
    FlowShape shape{place, rank, world, std::max<std::size_t>(turns, 1), roles};
    shape.place.phase = phase;
    return shape;
  }

  std::size_t bytes(const LossyPart& part) const noexcept {
    return static_cast<std::size_t>(part.n) * element_size(dtype);
  }
  std::span<std::uint8_t> elements(const LossyPart& part) const noexcept {
    return {data + part.first * element_size(dtype), bytes(part)};
  }
  /// Valid as long as `room` is left alone.
  std::span<const float> gradient(const LossyPart& part, std::vector<float>& room) const {
    return lossy::as_floats(elements(part), dtype, room);
  }
  /// Valid until the next call by any bucket of the state.
  std::span<const float> gradient(const LossyPart& part) const {
    return gradient(part, memory.widened);
  }
  void put(std::span<const float> mean, const LossyPart& part) const {
    lossy::from_floats(mean, dtype, elements(part));
  }
  bool is_exact(const LossyPart& part) const { return part.coder->is_dense(step.step); }
};

/// A call, with the counters of the exchange that serves it.
struct LossyWork : LossyCall {
  ExchangeStats& stats;

  /// TensorCoder::select_rounded, counted in `stats`.
  std::span<const float> select(const LossyPart& part, std::span<const float> gradient) const;

  using Task = std::function<void(std::size_t index, const LossyWork& own)>;
  /// Runs a task for each of `sizes`, in elements, on the state's threads; see CoderTeam::run.
  /// `own` has that thread's scratch and byte counters.
  void for_each(std::span<const std::uint64_t> sizes, const Task& task) const;
  void for_each_tensor(const Task& task) const;
};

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
  DType dtype;
  unsigned world;
};

// The generic aggregation schemes. Each tensor follows the pipeline of its own coder.
ExchangeFactory plan_gather(const LossyLayout& layout);
ExchangeFactory plan_two_shot(const LossyLayout& layout);
/// The first half of two shots, after which each rank has the mean of its shard. Rank r's has
/// `elements` from element `firsts[r]` of the bucket on. With error feedback, the shards must cover
/// the tensors.
ExchangeFactory plan_scatter(const LossyLayout& layout, std::span<const std::uint64_t> firsts,
                             std::uint64_t elements);

/// Appends a body with its length in front, and counts its bytes; `asked`: the elements that were
/// to be sent, if it is a lossy one.
void append_body(ByteSpan body, const lossy::BodyBytes& bytes, std::uint64_t asked,
                 LossyBytes& total, Bytes& payload);
/// The same of a mean, which does not count.
void append_body(ByteSpan body, Bytes& payload);
/// Throws corrupt or truncated where there is none.
ByteSpan next_body(ByteReader& in);
void append_slack(Bytes& payload);
/// Of a payload that is followed by the decoder's slack.
ByteSpan without_slack(const Bytes& payload);

}  // namespace gradwire::exchange
