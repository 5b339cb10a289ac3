#include "exchange/lossy/rounds.h"

#include "exchange/protocol/stats.h"

namespace gradwire::exchange {

void extend_layout(RoundLayout& layout, std::uint64_t n, bool is_factor) {
  constexpr std::uint64_t kShortRun = 512;
  if (is_factor || n > kShortRun || layout.empty() || layout.back().second ||
      layout.back().first + n > kShortVector) {
    layout.emplace_back(n, is_factor);
  } else {
    layout.back().first += n;
  }
}

LossyRounds::LossyRounds(const LossyCall& call) : work_{call, counters()} {
  std::uint64_t dense = 0;
  for (const LossyPart& part : call.tensors) {
    if (call.is_exact(part)) exact_parts_.push_back(part);
    dense += call.bytes(part);
  }
  // The rounds carry factors or codes; what they replace is an all-reduce of the dense gradient.
  set_original_bytes(dense_all_reduce_bytes(dense, call.world));
}

/// Each round has a bucket number of its own, so that none takes another's messages for its own.
/// The agreement is in it: ranks with other specs or tensors refuse each other's.
std::uint32_t LossyRounds::index_of(std::size_t round) const noexcept {
  const auto number = static_cast<std::uint32_t>(work_.place.bucket * 4 + round);
  return (number ^ (static_cast<std::uint32_t>(work_.place.agreement) & 0x3fffffff)) | 0x40000000;
}

std::unique_ptr<Exchange> LossyRounds::start_exact(const RoundLayout& layout,
                                                   std::vector<float>& values, std::size_t round) {
  auto found = work_.buckets.find(layout);
  if (found == work_.buckets.end()) {
    std::vector<BucketTensor> tensors;
    for (const auto& [n, is_factor] : layout) tensors.push_back({{n}, is_factor ? 1u : 0u});
    ExchangeOptions options;
    options.groups.emplace_back();
    ExchangeBucket made(index_of(round), DType::f32, std::move(tensors), work_.rank, work_.world,
                        options);
    found = work_.buckets.emplace(layout, std::move(made)).first;
  }
  const std::span<std::uint8_t> bytes(reinterpret_cast<std::uint8_t*>(values.data()),
                                      values.size() * sizeof(float));
  return work_.world == 2 ? found->second.gather_merge(bytes, work_.place.step)
                          : found->second.two_shot(bytes, work_.place.step);
}

std::unique_ptr<Exchange> LossyRounds::start_gather(std::unique_ptr<TurnHandler> handler,
                                                    std::size_t round) {
  FlowShape shape = work_.flow(kToAll, handler->pieces_to(0));
  shape.place.bucket = index_of(round);
  auto flows = std::make_unique<Flows>();
  if (work_.world > 1 && handler->pieces_to(0) > 0)
    flows->add(shape, std::move(handler), &ExchangeStats::to_owners);
  return flows;
}

std::unique_ptr<Exchange> LossyRounds::start_exact_tensors(std::size_t round) {
  RoundLayout layout;
  exact_values_.clear();
  for (const LossyPart& part : exact_parts_) {
    extend_layout(layout, part.n, false);
    const std::span<const float> gradient = work_.gradient(part);
    exact_values_.insert(exact_values_.end(), gradient.begin(), gradient.end());
  }
  return start_exact(layout, exact_values_, round);
}

void LossyRounds::place_exact_tensors() {
  work_.stats.lossy.exact += exact_values_.size() * sizeof(float);
  float* from = exact_values_.data();
  for (const LossyPart& part : exact_parts_) {
    const auto n = static_cast<std::size_t>(part.n);
    store_exact_mean({from, n}, part);
    from += n;
  }
}

}  // namespace gradwire::exchange
