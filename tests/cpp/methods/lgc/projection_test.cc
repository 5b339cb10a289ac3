// With `project`, LGC's error feedback is exact and enlarges no residual, whatever the network.
#include <algorithm>

#include "base/formatted.h"
#include "methods/lgc/access.h"
#include "support/lossy_testing.h"

namespace gradwire {
namespace {

std::vector<LossyTensor> projected_tensors() {
  return {{.name = "a", .shape = {40, 30}}, {.name = "b", .shape = {32, 32}}};
}

struct FeedbackOutcome {
  double growth = 0;     ///< the largest ratio of a residual's norm after a step to that before it
  double mismatch = 0;   ///< between the result and the mean of what the ranks subtract, relatively
  double delivered = 0;  ///< the largest norm of a tensor's result
};

double euclidean_norm(const testing::Floats& values) {
  return testing::distance(values, testing::Floats(values.size()));
}

/// Takes seeded steps, in which the ranks' gradients differ in size and one of them starts at zero.
FeedbackOutcome observe_feedback(const std::string& spec, unsigned world, const Bytes& network) {
  testing::World ranks(spec, world, projected_tensors());
  for (const auto& state : ranks.states) state->set_network(network);
  FeedbackOutcome outcome;
  std::vector<testing::Floats> pending(world, testing::Floats(ranks.n));
  for (unsigned step = 0; step < 8; ++step) {
    for (unsigned r = 0; r < world; ++r) {
      ranks.data[r] = testing::gradient(ranks.n, (10 * step) + r);
      for (std::size_t i = 0; i < ranks.n; ++i)
        pending[r][i] += ranks.data[r][i] *= static_cast<float>(step + (20 * r));
    }
    ranks.exchange_all({});
    for (unsigned r = 0; r < world; ++r) {
      if (const auto& error = ranks.exchanges[r]->error()) throw Error(*error);
      EXPECT_EQ(ranks.data[r], ranks.data[0]);
      ranks.states[r]->end_step(true);
    }
    std::size_t first = 0;
    for (const LossyTensor& tensor : projected_tensors()) {
      const std::size_t n = testing::count({tensor});
      testing::Floats subtracted(n);
      double largest = 0;
      for (unsigned r = 0; r < world; ++r) {
        const auto residual = ranks.states[r]->array(tensor.name, LossyArray::residual);
        const testing::Floats before(&pending[r][first], &pending[r][first] + n);
        const testing::Floats after(residual.begin(), residual.end());
        if (euclidean_norm(after) > 0)
          outcome.growth = std::max(outcome.growth, euclidean_norm(after) / euclidean_norm(before));
        largest = std::max(largest, euclidean_norm(before));
        for (std::size_t i = 0; i < n; ++i)
          subtracted[i] += (before[i] - after.at(i)) / static_cast<float>(world);
        std::ranges::copy(after, &pending[r][first]);
      }
      const testing::Floats result(&ranks.data[0][first], &ranks.data[0][first] + n);
      EXPECT_TRUE(std::isfinite(euclidean_norm(result) + euclidean_norm(subtracted)));
      if (const double error = testing::distance(result, subtracted); error > 0)
        outcome.mismatch = std::max(outcome.mismatch, error / largest);
      outcome.delivered = std::max(outcome.delivered, euclidean_norm(result));
      first += n;
    }
  }
  return outcome;
}

std::string feedback_spec(std::string_view mode, bool projects) {
  return formatted("lgc(keep=0.05,values=int4,innovation=0.01,mode={},project={},defaults=auto)",
                   mode, projects);
}

Bytes random_network(float size, std::uint64_t seed) {
  return testing::TestNetwork{.size = size, .seed = seed}.bytes();
}

Bytes untrained_network(std::string_view decoder) {
  LossyState state(formatted("lgc(decoder={})", decoder), 0, 1);
  return lgc::trained_network(state);
}

TEST(LgcProjection, AStepNeverEnlargesAResidualAndDeliversWhatItSubtracts) {
  // A value passes through a few f32 operations, each with a relative error of at most 6e-8.
  constexpr double kRounding = 1e-6;
  const std::vector<std::pair<const char*, Bytes>> networks{
      {"random", random_network(1, 1)},
      {"random, another seed", random_network(3, 2)},
      {"huge", random_network(20, 3)},
      {"subnormal", random_network(1e-39F, 4)},
      {"zero", random_network(0, 5)},
      {"untrained", untrained_network("nonlinear")},
      {"untrained and linear", untrained_network("linear")},
      {"identity", testing::identity_network()},
  };
  for (const auto& [name, network] : networks) {
    for (const char* mode : {"ring", "server"}) {
      for (const unsigned world : {1U, 3U}) {
        SCOPED_TRACE(formatted("{}, {}, {} ranks", name, mode, world));
        const auto outcome = observe_feedback(feedback_spec(mode, true), world, network);
        EXPECT_LE(outcome.growth, 1 + kRounding);
        EXPECT_LE(outcome.mismatch, kRounding);
        const bool is_silent = std::string_view(name) == "zero" && std::string_view(mode) == "ring";
        EXPECT_EQ(outcome.delivered == 0, is_silent);
      }
    }
  }
}

TEST(LgcProjection, WithoutItANetworkCanEnlargeAResidual) {
  for (const char* mode : {"ring", "server"})
    EXPECT_GT(observe_feedback(feedback_spec(mode, false), 3, random_network(3, 2)).growth, 1.01);
}

TEST(LgcProjection, ANetworkThatOverflowsFailsTheStep) {
  for (const char* mode : {"ring", "server"}) {
    testing::expect_error(ErrorKind::invalid_argument, "not finite", [&] {
      observe_feedback(feedback_spec(mode, true), 1, random_network(1e18F, 1));
    });
  }
}

TEST(LgcProjection, APerfectNetworkDeliversTheValuesAtTheirOwnIndices) {
  for (const char* mode : {"ring", "server"}) {
    testing::World ranks(
        formatted(
            "lgc(keep=1,learn=0,feedback=false,force=true,project=true,mode={},defaults=auto)",
            mode),
        1, projected_tensors());
    for (unsigned step = 0; step < 4; ++step) {
      ranks.step(step);
      const testing::Floats sent = testing::gradient(ranks.n, step);
      // Codes are rounded to f16. The server mode's innovations cost a little more, because the
      // direction still has those two of the 2,224 values.
      EXPECT_LT(testing::distance(ranks.data[0], sent), 0.1 * euclidean_norm(sent)) << mode;
    }
  }
}

bool advises_projection(const LossyState& state) {
  const std::string warning = state.warning(/*with_adam=*/false);
  EXPECT_EQ(warning.find_first_of('\n'), std::string::npos);
  EXPECT_EQ(warning.find("Adam"), std::string::npos);
  EXPECT_TRUE(state.warning().starts_with(warning));
  EXPECT_NE(state.warning().find("meant for SGD"), std::string::npos);
  return warning.find("project=true") != std::string::npos;
}

TEST(LgcProjection, TheWarningNamesItWhereFeedbackCanDiverge) {
  for (const char* spec : {
           "lgc(decoder=nonlinear,project=false)",
           "lgc(decoder=nonlinear,project=false,mode=server)",
           "lgc(decoder=nonlinear,project=false,decay=0.99)",
           "lgc(defaults=plain)",
       })
    EXPECT_TRUE(advises_projection(LossyState(spec, 0, 2))) << spec;
  for (const char* spec : {
           "lgc",
           "lgc(mode=server)",
           "lgc(decoder=nonlinear)",
           "lgc(decoder=nonlinear,project=false,decay=0)",
           "lgc(decoder=nonlinear,project=false,feedback=false,force=true)",
       })
    EXPECT_FALSE(advises_projection(LossyState(spec, 0, 2))) << spec;
}

TEST(LgcProjection, TheWarningFollowsAGivenNetwork) {
  LossyState linear("lgc", 0, 2);
  linear.set_network(untrained_network("nonlinear"));
  EXPECT_TRUE(advises_projection(linear));
  LossyState nonlinear("lgc(decoder=nonlinear,project=false)", 0, 2);
  nonlinear.set_network(untrained_network("linear"));
  EXPECT_FALSE(advises_projection(nonlinear));
}

TEST(LgcProjection, IsTheDefaultOfTheNonlinearDecoder) {
  EXPECT_EQ(LossyState("lgc(decoder=nonlinear,project=true)", 0, 1).spec(),
            "lgc(decoder=nonlinear)");
  EXPECT_EQ(LossyState("lgc(decoder=nonlinear,defaults=tuned)", 0, 1).spec(),
            "lgc(decoder=nonlinear,project=false)");
  EXPECT_EQ(LossyState("lgc(project=false)", 0, 1).spec(), "lgc");
  EXPECT_EQ(LossyState("lgc(project=true)", 0, 1).spec(), "lgc(project=true)");
}

}  // namespace
}  // namespace gradwire
