// The buckets of one state give the same results on several threads as on one.
#include <array>
#include <thread>

#include "methods/registry.h"
#include "support/lossy_testing.h"
#include "support/method_specs.h"

namespace gradwire {
namespace {

using testing::Floats;

/// Exchanges a new bucket between two ranks, and returns its mean.
Floats mean_of_new_bucket(std::array<LossyState, 2>& states, unsigned index) {
  const LossyTensor tensor{.name = std::to_string(index), .shape = {128, 96}};
  const auto step = static_cast<std::uint32_t>(states[0].step());
  std::array<Floats, 2> data;
  std::vector<LossyBucket> buckets;
  std::array<std::unique_ptr<Exchange>, 2> exchanges;
  for (unsigned rank = 0; rank < 2; ++rank) {
    data[rank] = testing::gradient(testing::count({tensor}), 100 * step + 10 * index + rank);
    buckets.emplace_back(states[rank], index, DType::f32, std::vector{tensor});
    states[rank].adjust(tensor.name, {.momentum = 0.5F});
    const std::span bytes(reinterpret_cast<std::uint8_t*>(data[rank].data()),
                          buckets[rank].bytes());
    exchanges[rank] = buckets[rank].reduce(bytes, step);
  }
  testing::Loopback({exchanges[0].get(), exchanges[1].get()}, 1).run();
  for (const auto& exchange : exchanges)
    if (const auto& error = exchange->error()) ADD_FAILURE() << error->what();
  EXPECT_EQ(states[0].warning().find("end_step"), std::string::npos);
  return data[0];
}

/// Returns the means of all buckets in all steps, and the last state.
std::pair<std::vector<Floats>, Bytes> run_buckets(std::string_view spec, bool is_concurrent) {
  constexpr unsigned kSteps = 4;
  constexpr unsigned kBuckets = 4;
  std::array states{LossyState(spec, 0, 2), LossyState(spec, 1, 2, /*threads=*/2)};
  std::vector<Floats> means(kSteps * kBuckets);
  for (unsigned step = 0; step < kSteps; ++step) {
    std::vector<std::jthread> threads;
    for (unsigned index = 0; index < kBuckets; ++index) {
      threads.emplace_back(
          [&, index] { means[step * kBuckets + index] = mean_of_new_bucket(states, index); });
      if (!is_concurrent) threads.clear();
    }
    threads.clear();
    for (LossyState& state : states) state.end_step(true);
  }
  return {means, states[1].save()};
}

TEST(LossyConcurrency, ThreadsChangeNoBitWithAnyMethod) {
  for (const Method& method : lossy::registered_methods()) {
    if (!method.uses.starts_with("training")) continue;
    SCOPED_TRACE(method.name);
    EXPECT_TRUE(run_buckets(testing::spec_of(method), true) ==
                run_buckets(testing::spec_of(method), false));
  }
}

}  // namespace
}  // namespace gradwire
