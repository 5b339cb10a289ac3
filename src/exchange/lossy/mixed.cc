#include "exchange/lossy/mixed.h"

#include <algorithm>

#include "exchange/lossy/rounds.h"

namespace gradwire::exchange {
namespace {

struct TensorGroup {
  std::size_t index = 0;
  std::vector<LossyPart> tensors;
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
    if (round > 0 && !stats().groups.empty()) count_group(groups_[round - 1]);
  }

  std::unique_ptr<Exchange> make(std::size_t round) override {
    if (round == groups_.size()) return nullptr;
    const TensorGroup& group = groups_[round];
    LossyCall call = call_;
    call.tensors = group.tensors;
    call.place.agreement = splitmix(call.place.agreement + group.index);
    return group.start(call);
  }

  void finish() override {}

  void count_group(const TensorGroup& group) {
    GroupBytes& bytes = counters().groups[group.index];
    bytes.original = stats().to_owners.original + stats().from_owners.original - counted_.original;
    bytes.payload = stats().to_owners.payload + stats().from_owners.payload - counted_.payload;
    counted_.original += bytes.original;
    counted_.payload += bytes.payload;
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
    for (const LossyPart& part : work_.tensors) work_.deliver_residual(part);
    std::uint8_t* to = data().data();
    if (!packed_.empty())
      for (const LossyPart& part : work_.tensors)
        to = std::copy_n(elements_of(part).data(), work_.bytes(part), to);
  }

  /// The tensors one behind the other: where they are, or else in a copy.
  std::span<std::uint8_t> data() {
    const LossyPart& last = work_.tensors.back();
    const std::size_t width = element_size(work_.dtype);
    std::uint8_t* const first = elements_of(work_.tensors.front()).data();
    const auto is_in_place = [&](const LossyPart& part) {
      return static_cast<std::size_t>(elements_of(part).data() - first) == part.first * width;
    };
    const std::size_t bytes = (last.first + last.n) * width;
    if (std::ranges::all_of(work_.tensors, is_in_place)) return {first, bytes};
    packed_.resize(bytes);
    return packed_;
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
    return work_.world == 2 ? bucket.gather_merge(data(), work_.place.step)
                            : bucket.two_shot(data(), work_.place.step);
  }

  void finish() override {
    for (const LossyPart& part : packed_.empty() ? work_.tensors.first(0) : work_.tensors)
      std::copy_n(&packed_[part.first * element_size(work_.dtype)], work_.bytes(part),
                  elements_of(part).data());
    for (const LossyPart& part : work_.tensors) {
      work_.stats.lossy.exact += work_.bytes(part);
      const bool owes_momentum = work_.is_exact(part) && part.coder->mean_factors().momentum != 0;
      if (!owes_momentum && part.buffer->factor() == 1) continue;
      const std::span<const float> mean = work_.gradient(part);
      std::vector<float> values(mean.begin(), mean.end());
      owes_momentum ? store_exact_mean(values, part) : store_mean(values, part);
    }
  }

  Bytes packed_;
  ExchangeOptions options_;
  std::vector<BucketTensor> tensors_;
};

}  // namespace

ExchangeFactory plan_mixed(const LossyLayout& layout, std::span<const std::size_t> groups,
                           const GroupPlanner& plan, bool reports_groups) {
  std::map<std::size_t, TensorGroup> members;
  for (std::size_t i = 0; i < groups.size(); ++i)
    append_part(members[groups[i]].tensors, layout.tensors[i]);
  auto planned = std::make_shared<std::vector<TensorGroup>>();
  for (auto& [index, group] : members) {
    group.index = index;
    group.start =
        plan(index, {.tensors = group.tensors, .dtype = layout.dtype, .world = layout.world});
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
