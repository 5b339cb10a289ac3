#include "exchange/lossy/mixed.h"

#include <algorithm>

#include "base/numeric/magnitude.h"
#include "exchange/lossy/rounds.h"

namespace gradwire::exchange {
namespace {

struct TensorGroup {
  std::size_t index = 0;
  std::vector<LossyPart> in_bucket, packed;
  Bytes copy;  ///< empty if the tensors are adjacent in the bucket
  ExchangeFactory start;
};

class MixedRounds final : public Rounds {
 public:
  MixedRounds(const LossyCall& call, std::span<TensorGroup> groups, bool reports_groups)
      : call_(call), groups_(groups) {
    if (reports_groups) counters().groups.resize(groups.back().index + 1);
    start();
  }

 private:
  void prepare(std::size_t round) override {
    if (round > 0) end_group(groups_[round - 1]);
    if (round == groups_.size() || groups_[round].copy.empty()) return;
    auto to = groups_[round].copy.begin();
    for (const LossyPart& part : groups_[round].in_bucket)
      to = std::ranges::copy(call_.elements(part), to).out;
  }

  std::unique_ptr<Exchange> make(std::size_t round) override {
    if (round == groups_.size()) return nullptr;
    TensorGroup& group = groups_[round];
    Place place = call_.place;
    place.agreement = splitmix(place.agreement + group.index);
    return group.start({
        .tensors = group.packed,
        .memory = call_.memory,
        .dtype = call_.dtype,
        .data = group.copy.empty() ? call_.elements(group.in_bucket[0]).data() : group.copy.data(),
        .step = call_.step,
        .place = place,
        .rank = call_.rank,
        .world = call_.world,
        .roles = call_.roles,
        .buckets = call_.buckets,
    });
  }

  void finish() override {}

  void count_group(const TensorGroup& group) {
    GroupBytes& bytes = counters().groups[group.index];
    bytes.original = stats().to_owners.original + stats().from_owners.original - counted_.original;
    bytes.payload = stats().to_owners.payload + stats().from_owners.payload - counted_.payload;
    counted_.original += bytes.original;
    counted_.payload += bytes.payload;
  }

  void end_group(const TensorGroup& group) {
    if (!stats().groups.empty()) count_group(group);
    if (group.copy.empty()) return;
    const std::uint8_t* from = group.copy.data();
    for (const LossyPart& part : group.in_bucket) {
      std::copy_n(from, call_.bytes(part), call_.elements(part).data());
      from += call_.bytes(part);
    }
  }

  LossyCall call_;
  std::span<TensorGroup> groups_;
  GroupBytes counted_;
};

class LosslessRound final : public LossyRounds {
 public:
  LosslessRound(const LossyCall& call, ExchangeOptions options, std::vector<BucketTensor> tensors)
      : LossyRounds(call), options_(std::move(options)), tensors_(std::move(tensors)) {
    start();
  }

 private:
  void prepare(std::size_t round) override {
    if (round > 0) return;
    lossy::CoderStep undelayed = work_.step;
    undelayed.keep = 1;
    for (const LossyPart& part : work_.tensors) {
      part.coder->commit();
      const feedback::Feedback& state = part.coder->state();
      if (state.options().kind != feedback::FeedbackKind::dgc &&
          largest_magnitude_bits(state.error()) == 0)
        continue;
      const std::span<const float> gradient = gradient_of(part);
      if (part.coder->pipeline().non_finite == lossy::NonFinite::pass && !all_finite(gradient))
        continue;
      const std::span<const float> values = part.coder->take(gradient, undelayed);
      work_.put(values, part);
      part.coder->note_sent(0, values);
    }
  }

  std::unique_ptr<Exchange> make(std::size_t round) override {
    if (round > 0) return nullptr;
    if (tensors_.empty())
      for (const LossyPart& part : work_.tensors)
        tensors_.push_back({.shape = {part.coder->shape().begin(), part.coder->shape().end()}});
    const RoundLayout key{{0, false}, {work_.place.agreement, false}};  // no layout starts with 0
    ExchangeBucket& bucket =
        work_.buckets
            .try_emplace(key, index_of(round), work_.dtype, std::move(tensors_), work_.rank,
                         work_.world, options_)
            .first->second;
    const std::span data(work_.data, bucket.bytes());
    return work_.world == 2 ? bucket.gather_merge(data, work_.place.step)
                            : bucket.two_shot(data, work_.place.step);
  }

  void finish() override {}

  ExchangeOptions options_;
  std::vector<BucketTensor> tensors_;
};

}  // namespace

ExchangeFactory plan_mixed(const LossyLayout& layout, std::span<const std::size_t> groups,
                           const GroupPlanner& plan, bool reports_groups) {
  std::map<std::size_t, TensorGroup> members;
  for (std::size_t i = 0; i < groups.size(); ++i)
    members[groups[i]].in_bucket.push_back(layout.tensors[i]);
  auto planned = std::make_shared<std::vector<TensorGroup>>();
  for (auto& [index, group] : members) {
    group.index = index;
    std::uint64_t n = 0;
    for (const LossyPart& part : group.in_bucket) {
      group.packed.push_back({.coder = part.coder, .first = n, .n = part.n});
      n += part.n;
    }
    if (group.in_bucket.back().first - group.in_bucket.front().first != group.packed.back().first)
      group.copy.resize(n * element_size(layout.dtype));
    group.start =
        plan(index, {.tensors = group.packed, .dtype = layout.dtype, .world = layout.world});
    planned->push_back(std::move(group));
  }
  return [planned, reports_groups](const LossyCall& call) {
    return std::make_unique<MixedRounds>(call, *planned, reports_groups);
  };
}

ExchangeFactory plan_lossless(const ExchangeOptions& options,
                              const std::vector<BucketTensor>& tensors) {
  return [options, tensors](const LossyCall& call) {
    return std::make_unique<LosslessRound>(call, options, tensors);
  };
}

}  // namespace gradwire::exchange
