// Feedback: what is sent and what is kept make up all gradients; momentum correction as in the
// paper's equations; state that survives.

#include "feedback/feedback.h"

#include <algorithm>
#include <cmath>
#include <numeric>
#include <random>

#include <gtest/gtest.h>

#include "base/threads/split.h"
#include "lossy/codec/elements.h"
#include "support/error_testing.h"
#include "support/feedback_testing.h"
#include "support/targets_testing.h"

namespace gradwire::feedback {
namespace {

using testing::add_to;
using testing::refusal;
using testing::saved;
using Values = std::vector<float>;
using Indices = std::vector<std::uint32_t>;
constexpr double kUnit = 0x1p-24;  ///< relative error of one rounding

Values normal_values(std::mt19937& random, std::size_t n) {
  std::normal_distribution<float> normal;
  Values values(n);
  for (float& value : values) value = normal(random);
  return values;
}

/// The k entries of largest magnitude, ascending.
Indices top(std::span<const float> values, std::size_t k) {
  Indices order(values.size());
  std::iota(order.begin(), order.end(), 0u);
  std::ranges::stable_sort(
      order, [&](auto a, auto b) { return std::fabs(values[a]) > std::fabs(values[b]); });
  order.resize(k);
  std::ranges::sort(order);
  return order;
}

Feedback make(const FeedbackOptions& options, std::vector<std::uint64_t> shape = {37}) {
  return Feedback(options, "layer.weight", std::move(shape));
}

/// Sends these elements exactly.
void send(Feedback& feedback, const Indices& indices, bool masks = true) {
  Values values;
  for (const std::uint32_t i : indices) values.push_back(feedback.residual()[i]);
  feedback.subtract(indices, values, masks);
}

TEST(ErrorFeedback, WorkedByHand) {
  Feedback feedback = make({.decay = 0.5F}, {2});
  EXPECT_TRUE(std::ranges::equal(*add_to(feedback, Values{4, 1}), Values{4, 1}));
  feedback.subtract(0, Values{3, 0});  // keeps 1 and 1
  EXPECT_TRUE(std::ranges::equal(*add_to(feedback, Values{0, 2}, {.learning_rate_ratio = 2}),
                                 Values{1, 3}));  // g + 2 * 0.5 * e
  send(feedback, Indices{1});
  EXPECT_TRUE(std::ranges::equal(feedback.residual(), Values{1, 0}));
  (void)add_to(feedback, Values{0, 0});
  feedback.subtract(Indices{0}, Values{0.25F}, true);
  EXPECT_TRUE(std::ranges::equal(feedback.residual(), Values{0.25F, 0}));
}

/// Sends 4 of 37 values a step, in one of three ways, and adds up all that was sent.
double worst_leak(int way) {
  constexpr std::size_t kElements = 37;
  std::mt19937 random(7);
  Feedback feedback = make({});
  std::vector<double> gradients(kElements), sent(kElements), bound(kElements);
  for (int step = 0; step < 100; ++step) {
    const Values gradient = normal_values(random, kElements);
    const auto given = add_to(feedback, gradient);
    const Values x(given->begin(), given->end());
    const Indices chosen = top(x, 4);
    Values dense(kElements);
    Values sparse;
    for (const std::uint32_t i : chosen) {
      dense[i] = way == 0 ? x[i] : std::ldexp(std::round(std::ldexp(x[i], 6)), -6);
      sparse.push_back(dense[i]);
    }
    if (way == 0) send(feedback, chosen);
    if (way == 1) feedback.subtract(chosen, sparse, true);
    if (way == 2) feedback.subtract(0, dense);
    for (std::size_t i = 0; i < kElements; ++i) {
      gradients[i] += double{gradient[i]};
      sent[i] += double{dense[i]};
      bound[i] += kUnit * (std::fabs(double{x[i]}) + std::fabs(double{feedback.residual()[i]}));
    }
  }
  double worst = 0;
  for (std::size_t i = 0; i < kElements; ++i) {
    const double leak = std::fabs(sent[i] + double{feedback.residual()[i]} - gradients[i]);
    worst = std::max(worst, leak / bound[i]);
  }
  return worst;
}

TEST(ErrorFeedback, SentAndKeptMakeUpAllGradientsToRounding) {
  for (const int way : {0, 1, 2}) EXPECT_LE(worst_leak(way), 1) << "way " << way;
}

TEST(ErrorFeedback, KeepsAllOfAStepThatWasNotSent) {
  Feedback feedback = make({}, {2});
  (void)add_to(feedback, Values{1, 2});
  (void)add_to(feedback, Values{3, 4});
  EXPECT_TRUE(std::ranges::equal(feedback.residual(), Values{4, 6}));
}

TEST(Feedback, HoldsArraysOnlyWhileTheyAreUsed) {
  Feedback feedback = make({.kind = FeedbackKind::dgc}, {2});
  EXPECT_TRUE(feedback.residual().empty() && feedback.momentum().empty());
  const Bytes zeros = saved(feedback);
  feedback.load(zeros);
  EXPECT_TRUE(feedback.residual().empty() && feedback.momentum().empty());
  ASSERT_TRUE(add_to(feedback, Values{1, 2}));
  EXPECT_EQ(feedback.momentum().size(), 2U);
  feedback.adjust({.momentum = 0});
  EXPECT_TRUE(std::ranges::equal(*add_to(feedback, Values{1, 2}), Values{2, 4}));
  EXPECT_TRUE(feedback.momentum().empty());
  EXPECT_EQ(saved(feedback).size(), zeros.size()) << "the saved size does not depend on the step";
}

TEST(Dgc, SavesNoMomentumThatIsZero) {
  Feedback feedback = make({.kind = FeedbackKind::dgc}, {2});
  ASSERT_TRUE(add_to(feedback, Values{1, 2}));
  const Bytes with_momentum = saved(feedback);
  std::ranges::fill(feedback.writable_momentum().values(), 0.0F);
  const Bytes without = saved(feedback);
  EXPECT_EQ(without.size(), with_momentum.size() - (2 * sizeof(float)));
  feedback.load(with_momentum);
  EXPECT_TRUE(std::ranges::equal(feedback.momentum(), Values{1, 2}));
  feedback.load(without);
  EXPECT_TRUE(std::ranges::equal(feedback.residual(), Values{1, 2}));
  EXPECT_TRUE(feedback.momentum().empty());
}

TEST(Dgc, KeepsTheFirstGradientForTheMomentumThatTheOptimizerWillBring) {
  Feedback feedback = make({.kind = FeedbackKind::dgc, .momentum = 0, .takes_momentum = true}, {1});
  ASSERT_TRUE(add_to(feedback, Values{4}));
  feedback.adjust({.momentum = 0.5F});
  EXPECT_EQ((*add_to(feedback, Values{0}))[0], 6);
}

/// The paper's equations (Lin et al. 2018, section 3) in double, of one rank.
struct NaiveDgc {
  FeedbackOptions options;
  bool masks;
  std::vector<double> u = std::vector<double>(37);
  std::vector<double> v = std::vector<double>(37);

  void before(const Values& gradient) {
    double norm = 0;
    for (const float g : gradient) norm += double{g} * double{g};
    const double most = double{options.clip_norm} * std::sqrt(static_cast<double>(options.world));
    const double scale = options.clip_norm > 0 ? std::min(1.0, most / std::sqrt(norm)) : 1.0;
    for (std::size_t i = 0; i < u.size(); ++i) {
      const double g = scale * double{gradient[i]};
      const double m = double{options.momentum};
      u[i] = options.nesterov ? m * (u[i] + g) : m * u[i] + g;
      v[i] += options.nesterov ? u[i] + g : u[i];
    }
  }
  void after(const Indices& sent) {
    for (const std::uint32_t i : sent) {
      v[i] = 0;
      if (masks) u[i] = 0;
    }
  }
};

/// Rounding errors of u and v, relative to the largest magnitude M that either had: u takes three
/// roundings a step and forgets them by m, v adds two and what u has; 60 steps.
double dgc_tolerance(const FeedbackOptions& options, double largest) {
  const double of_u = 3 / (1 - double{options.momentum});
  return 60 * (of_u + 2) * kUnit * largest;
}

void expect_dgc_agrees(const FeedbackOptions& options, bool masks) {
  std::mt19937 random(11);
  Feedback feedback = make(options);
  NaiveDgc naive{options, masks};
  double largest = 0;
  for (int step = 0; step < 60; ++step) {
    const Values gradient = normal_values(random, 37);
    const auto x = add_to(feedback, gradient);
    naive.before(gradient);
    for (std::size_t i = 0; i < 37; ++i) {
      largest = std::max({largest, std::fabs(naive.u[i]), std::fabs(naive.v[i])});
      ASSERT_NEAR(double{(*x)[i]}, naive.v[i], dgc_tolerance(options, largest)) << step;
      ASSERT_NEAR(double{feedback.momentum()[i]}, naive.u[i], dgc_tolerance(options, largest));
    }
    const Indices sent = top(*x, 3);
    send(feedback, sent, masks);
    naive.after(sent);
  }
}

TEST(Dgc, FollowsThePapersEquations) {
  for (const bool nesterov : {false, true})
    for (const bool mask : {false, true})
      for (const float clip : {0.0F, 1.0F})
        expect_dgc_agrees(
            {.kind = FeedbackKind::dgc, .nesterov = nesterov, .clip_norm = clip, .world = 4}, mask);
}

TEST(Dgc, SendingAllWithoutMaskingIsMomentumSgd) {
  Feedback feedback = make({.kind = FeedbackKind::dgc, .momentum = 0.5F}, {1});
  float velocity = 0;
  for (const float gradient : {1.0F, -3.0F, 2.0F, 8.0F}) {
    velocity = 0.5F * velocity + gradient;  // exact
    EXPECT_EQ((*add_to(feedback, Values{gradient}))[0], velocity);
    send(feedback, {0}, false);
  }
}

TEST(Dgc, ClipsToTheLocalShareOfTheNorm) {
  const FeedbackOptions options{.kind = FeedbackKind::dgc, .clip_norm = 2.5F, .world = 4};
  Feedback feedback = make(options, {2});
  EXPECT_TRUE(std::ranges::equal(*add_to(feedback, Values{6, 8}), Values{3, 4}));  // 10 to 2.5 * 2
  Feedback loose = make(options, {2});
  EXPECT_TRUE(std::ranges::equal(*add_to(loose, Values{3, 4}), Values{3, 4}));
  Feedback model = make(options, {2});  // the norm of the whole model decides
  EXPECT_TRUE(
      std::ranges::equal(*add_to(model, Values{3, 4}, {.gradient_norm = 20.0}), Values{0.75F, 1}));
}

TEST(Feedback, NothingThatDecaysBecomesSubnormal) {
  const FeedbackOptions kOptions[] = {
      {.kind = FeedbackKind::dgc},
      {.kind = FeedbackKind::dgc, .decay = 0.9F, .nesterov = true},
      {.kind = FeedbackKind::error, .decay = 0.75F},
  };
  for (const FeedbackOptions& options : kOptions) {
    Feedback feedback = make(options, {300});
    ASSERT_TRUE(add_to(feedback, Values(300, -1)));
    for (int step = 0; step < 1200; ++step) {
      ASSERT_TRUE(add_to(feedback, Values(300, 0)));
      for (const std::span<const float> array : {feedback.residual(), feedback.momentum()})
        for (const float value : array) ASSERT_NE(std::fpclassify(value), FP_SUBNORMAL) << step;
    }
    EXPECT_TRUE(std::ranges::all_of(feedback.momentum(), [](float value) { return value == 0; }));
  }
}

TEST(Dgc, KeepsTheRoundingOfSentValuesAndMasksTheirMomentum) {
  Feedback feedback = make({.kind = FeedbackKind::dgc}, {3});
  (void)add_to(feedback, Values{1.5F, 2, 3});
  feedback.subtract(Indices{0, 2}, Values{1.25F, 3}, true);
  EXPECT_TRUE(std::ranges::equal(feedback.residual(), Values{0.25F, 2, 0}));
  EXPECT_TRUE(std::ranges::equal(feedback.momentum(), Values{0, 2, 0}));
}

const FeedbackKind kKinds[] = {FeedbackKind::error, FeedbackKind::dgc};

Feedback used(const FeedbackOptions& options, std::uint32_t seed) {
  std::mt19937 random(seed);
  Feedback feedback = make(options, {5, 4});
  for (int step = 0; step < 3; ++step) {
    const Indices sent = top(*add_to(feedback, normal_values(random, 20)), 6);
    send(feedback, sent);
  }
  return feedback;
}

TEST(Feedback, ReportsWhatIsNotFiniteAndKeepsItsState) {
  for (const FeedbackKind kind : kKinds)
    for (const float bad : {NAN, INFINITY, -INFINITY}) {
      Feedback feedback = used({.kind = kind, .clip_norm = 1}, 3);
      const Bytes state = saved(feedback);
      Values gradient(20, 1);
      gradient[19] = bad;
      EXPECT_FALSE(add_to(feedback, gradient).has_value());
      EXPECT_EQ(saved(feedback), state);
    }
  Feedback full = make({}, {1});
  EXPECT_TRUE(add_to(full, Values{3e38F}).has_value());
  EXPECT_FALSE(add_to(full, Values{3e38F}).has_value()) << "the sum overflows";
  EXPECT_EQ(full.residual()[0], 3e38F);
}

TEST(ErrorFeedback, LooksAtSumsWhereMagnitudesDoNotTellThatTheyAreFinite) {
  Feedback sparse = make({}, {2});
  ASSERT_TRUE(add_to(sparse, Values{1, 1}));
  sparse.subtract(Indices{1}, Values{-3e38F}, true);
  Feedback dense = make({}, {2});
  ASSERT_TRUE(add_to(dense, Values{1, 1}));
  dense.subtract(0, Values{0, -3e38F});
  Feedback loaded = make({}, {2});
  loaded.load(saved(dense));
  for (Feedback* feedback : {&sparse, &dense, &loaded}) {
    EXPECT_FALSE(add_to(*feedback, Values{1, 1e38F}));
    EXPECT_TRUE(std::ranges::equal(feedback->residual(), Values{1, 3e38F}));
    ASSERT_TRUE(add_to(*feedback, Values{1, -3e38F}));
    EXPECT_TRUE(std::ranges::equal(feedback->residual(), Values{2, 0}));
  }
}

/// Two steps in pieces of this length. Returns the state and the maxima of its lines.
Bytes add_in_pieces(const FeedbackOptions& options, const Gradient& gradient, std::size_t piece) {
  const std::size_t n = size_of(gradient);
  Feedback feedback = make(options, {n});
  Values maxima(feedback.lines(), -1);
  for (int step = 0; step < 2; ++step)
    for (std::size_t at = 0; at < n; at += piece)
      EXPECT_TRUE(feedback.add(range_of(gradient, at, std::min(piece, n - at)), at, {}, maxima));
  Values expected(feedback.lines());
  for (std::size_t i = 0; i < n; ++i)
    expected[i / 16] = std::max(expected[i / 16], std::fabs(feedback.residual()[i]));
  EXPECT_EQ(maxima, expected);
  return saved(feedback);
}

TEST(Feedback, GivesTheSameBitsForAnyDtypePiecesThreadsAndTarget) {
  std::mt19937 random(8);
  Values values = normal_values(random, 300077);
  for (const DType dtype : {DType::f32, DType::bf16, DType::f16}) {
    Bytes elements(1 + values.size() * element_size(dtype));
    const auto unaligned = std::span(elements).subspan(1);
    lossy::from_floats(values, dtype, unaligned);
    lossy::to_floats(unaligned, dtype, values);
    for (const FeedbackOptions& options :
         {FeedbackOptions{.decay = 0.5F}, FeedbackOptions{.kind = FeedbackKind::dgc},
          FeedbackOptions{.kind = FeedbackKind::dgc, .nesterov = true}}) {
      const Bytes expected = add_in_pieces(options, gradient_of(values), values.size());
      const SplitThreads threads(3);
      testing::on_every_target([&] {
        for (const std::size_t piece : {1001U, 270001U})
          EXPECT_TRUE(add_in_pieces(options, {dtype, unaligned}, piece) == expected) << piece;
      });
    }
  }
}

TEST(Feedback, LeavesOutOnlyTheBlockThatIsNotFinite) {
  constexpr std::size_t kBlock = Feedback::kBlockValues;
  Values gradient(3 * kBlock, 1);
  gradient[kBlock + 5] = NAN;
  Feedback feedback = make({}, {gradient.size()});
  EXPECT_FALSE(feedback.can_add(gradient_of(gradient)));
  EXPECT_EQ(std::ranges::count(feedback.residual(), 1.0F), 0);
  EXPECT_FALSE(add_to(feedback, gradient));
  std::fill_n(&gradient[kBlock], kBlock, 0.0F);
  EXPECT_TRUE(std::ranges::equal(feedback.residual(), gradient));
}

TEST(Feedback, SavedStateGoesOnBitForBit) {
  for (const FeedbackKind kind : kKinds) {
    Feedback kept = used({.kind = kind}, 5);
    Feedback resumed = make({.kind = kind}, {5, 4});
    resumed.load(saved(kept));
    EXPECT_EQ(saved(resumed), saved(kept));
    std::mt19937 random(6);
    const Values gradient = normal_values(random, 20);
    const auto a = add_to(kept, gradient);
    const auto b = add_to(resumed, gradient);
    EXPECT_TRUE(std::ranges::equal(*a, *b));
  }
}

TEST(Feedback, RefusesStateOfAnotherShapeKindOrVersion) {
  const Bytes bytes = saved(used({}, 1));
  Feedback turned = make({}, {4, 5});
  const std::string shape = refusal(ErrorKind::invalid_argument, [&] { turned.load(bytes); });
  EXPECT_EQ(shape,
            "feedback state of 'layer.weight': saved for shape [5, 4], the parameter has shape "
            "[4, 5]");
  Feedback dgc = make({.kind = FeedbackKind::dgc}, {5, 4});
  const std::string kind = refusal(ErrorKind::invalid_argument, [&] { dgc.load(bytes); });
  EXPECT_NE(kind.find("saved with feedback error, this run uses dgc"), std::string::npos);
  Bytes newer = bytes;
  newer[0] = 3;
  Feedback same = make({}, {5, 4});
  refusal(ErrorKind::unsupported, [&] { same.load(newer); });
  for (const float value : same.residual()) EXPECT_EQ(value, 0) << "changed by a failed load";
}

TEST(Feedback, RefusesDamagedState) {
  const Bytes bytes = saved(used({.kind = FeedbackKind::dgc}, 1));
  Feedback feedback = make({.kind = FeedbackKind::dgc}, {5, 4});
  for (std::size_t n = 0; n < bytes.size(); ++n)
    refusal(ErrorKind::truncated, [&] { feedback.load(ByteSpan(bytes).first(n)); });
  Bytes longer = bytes;
  longer.push_back(0);
  refusal(ErrorKind::corrupt, [&] { feedback.load(longer); });
  Bytes infinite = bytes;
  store(infinite.data() + infinite.size() - 4, INFINITY);
  const std::string message = refusal(ErrorKind::corrupt, [&] { feedback.load(infinite); });
  EXPECT_NE(message.find("momentum"), std::string::npos) << message;
}

TEST(Feedback, RefusesWhatDoesNotFitTheParameter) {
  constexpr auto kInvalid = ErrorKind::invalid_argument;
  Feedback feedback = used({.kind = FeedbackKind::dgc}, 2);
  const Bytes state = saved(feedback);
  const std::string message = refusal(kInvalid, [&] { (void)add_to(feedback, Values(21)); });
  EXPECT_EQ(message,
            "feedback of 'layer.weight': a gradient up to element 21, but the parameter has 20");
  for (const float ratio : {-1.0F, NAN, INFINITY})
    refusal(kInvalid, [&] { (void)add_to(feedback, Values(20), {.learning_rate_ratio = ratio}); });
  refusal(kInvalid, [&] { (void)add_to(feedback, Values(20), {.gradient_norm = NAN}); });
  EXPECT_EQ(saved(feedback), state);
}

TEST(Feedback, RefusesOptionsAndShapesOutOfRange) {
  for (const FeedbackOptions& options :
       {FeedbackOptions{.decay = -1}, FeedbackOptions{.decay = 1.5F}, FeedbackOptions{.decay = NAN},
        FeedbackOptions{.momentum = 1}, FeedbackOptions{.momentum = -0.5F},
        FeedbackOptions{.clip_norm = -1}, FeedbackOptions{.world = 0},
        FeedbackOptions{.kind = static_cast<FeedbackKind>(3)}})
    refusal(ErrorKind::invalid_argument, [&] { (void)make(options); });
  refusal(ErrorKind::limit, [&] { (void)make({}, {1u << 31, 1u << 31, 1u << 31}); });
  refusal(ErrorKind::limit, [&] { (void)make({}, std::vector<std::uint64_t>(65, 1)); });
}

TEST(Feedback, TakesEmptyParametersAndScalars) {
  for (const FeedbackKind kind : kKinds) {
    Feedback empty = make({.kind = kind, .clip_norm = 1}, {0, 3});
    EXPECT_TRUE(add_to(empty, {})->empty());
    empty.subtract(0, Values{});
    send(empty, Indices{});
    empty.load(saved(empty));
    Feedback scalar = make({.kind = kind}, {});
    EXPECT_EQ((*add_to(scalar, Values{2}))[0], 2);
  }
}

}  // namespace
}  // namespace gradwire::feedback
