// dgc and topk on the device, beside the host's buckets with exact selection.
#include <deque>

#include "device/sparse/bucket.h"
#include "lossy/codec/elements.h"
#include "support/device_testing.h"
#include "support/lossy_testing.h"
#include "training/pass.h"

namespace gradwire::device::testing {
namespace {

using gradwire::testing::Floats;

std::vector<LossyTensor> usual_tensors() {
  return {
      {.name = "embedding", .shape = {301, 41}},
      {.name = "bias", .shape = {41}},
      {.name = "scale", .shape = {}},
      {.name = "weight", .shape = {64, 64}},
      {.name = "empty", .shape = {0, 3}},
      {.name = "long", .shape = {4500}},
  };
}

/// What both routes are given in one step.
struct Given {
  std::vector<Bytes> gradients;  ///< by party
  std::optional<double> loss_scale;
  Bytes carried;  ///< of the first tensor
  LossyAdjustment adjustment;
  LossyStep facts;
  float mean_factor = 1;
  std::optional<double> spike_limit;
};

/// All parties of a method, on both routes.
class BothRoutes {
 public:
  BothRoutes(const std::string& spec, u32 parties, DType dtype,
             std::vector<LossyTensor> tensors = usual_tensors(),
             std::size_t reserve_bytes = std::size_t{1} << 20U)
      : dtype_(dtype), tensors_(std::move(tensors)) {
    for (u32 party = 0; party < parties; ++party) {
      on_host_.emplace_back(spec, party, parties);
      on_device_.emplace_back(spec, party, parties);
      buckets_.emplace_back(
          std::make_shared<sparse::Memory>(test_device(), nullptr, reserve_bytes));
    }
  }

  Given draw(std::mt19937& random, std::optional<Content> content = {}) const {
    constexpr std::array kContents{
        Content::normal,   Content::normal, Content::zeros,    Content::few_values,
        Content::autocast, Content::smooth, Content::constant,
    };
    Given given;
    for (std::size_t party = 0; party < buckets_.size(); ++party) {
      Bytes& bytes = given.gradients.emplace_back();
      for (const LossyTensor& tensor : tensors_) {
        const Content own = content.value_or(kContents.at(random() % kContents.size()));
        const Bytes values = values_of(dtype_, gradwire::testing::count({tensor}), own, random);
        bytes.insert(bytes.end(), values.begin(), values.end());
      }
    }
    return given;
  }

  /// Expects the same means, norms and states.
  void step(const Given& given) {
    std::vector<std::vector<double>> norms;
    const std::vector<Bytes> expected = step_on_host(given, norms);
    const std::vector<Bytes> found = step_on_device(given);
    for (std::size_t party = 0; party < buckets_.size(); ++party) {
      ASSERT_FALSE(buckets_[party].refusal() || buckets_[party].overflows());
      ASSERT_TRUE(found[party] == expected[party]) << "the means of party " << party;
      for (const auto& [t, norm] : buckets_[party].mean_norms())
        EXPECT_EQ(norm, norms[party][t]) << tensors_[t].name;
      on_host_[party].end_step(true);
      on_device_[party].end_step(true);
    }
    expect_same_states();
  }

  void expect_same_states() {
    for (std::size_t party = 0; party < buckets_.size(); ++party)
      ASSERT_TRUE(on_device_[party].save() == on_host_[party].save()) << "party " << party;
  }

  std::vector<Bytes> step_on_device(const Given& given) {
    std::deque<TestBuffer> values;
    const TestBuffer carried(given.carried.empty() ? Bytes(4) : given.carried);
    std::deque<TestBuffer> workspaces;
    ++number_;
    for (std::size_t party = 0; party < buckets_.size(); ++party) {
      const LossyBucket plan = prepare(on_device_[party], given);
      sparse::BucketStep step{
          .values =
              {
                  .address = values.emplace_back(given.gradients[party], 4).address(),
                  .dtype = dtype_,
              },
          .loss_scale = given.loss_scale,
          .facts = given.facts,
          .number = number_,
      };
      if (!given.carried.empty()) {
        step.carried.push_back({
            .tensor = 0,
            .values = {.address = carried.address(), .dtype = dtype_},
            .has_overflowed = false,
        });
      }
      buckets_[party].begin(on_device_[party], plan, 0, step);
      Bytes workspace(buckets_[party].workspace_bytes(), 0x5a);
      std::fill_n(workspace.begin(), kSlotsAt, 0);
      workspaces.emplace_back(workspace);
    }
    attempts_ = 0;
    for (bool is_done = false; !is_done; ++attempts_) {
      while (move_messages(workspaces)) continue;
      test_device().wait(nullptr);
      is_done = buckets_[0].check();
      for (std::size_t party = 1; party < buckets_.size(); ++party)
        EXPECT_EQ(buckets_[party].check(), is_done);
    }
    std::vector<Bytes> means;
    means.reserve(values.size());
    for (const TestBuffer& buffer : values) means.push_back(buffer.read());
    return means;
  }

  void for_each_coder(const std::function<void(lossy::TensorCoder&)>& visit) {
    for (std::deque<LossyState>* states : {&on_host_, &on_device_})
      for (LossyState& state : *states)
        for (auto& [name, coder] : exchange::LossyParameters::of(state).coders) visit(coder);
  }
  void swap_routes() { std::swap(on_host_, on_device_); }
  LossyState& state(std::size_t party) { return on_device_[party]; }
  const sparse::Bucket& bucket(std::size_t party = 0) const { return buckets_[party]; }
  unsigned attempts() const { return attempts_; }
  void lose_messages() { is_link_down_ = true; }

 private:
  LossyBucket prepare(LossyState& state, const Given& given) const {
    LossyBucket plan(state, 0, training::Pass({}, given.loss_scale).coded_dtype(dtype_), tensors_);
    for (auto& [name, coder] : exchange::LossyParameters::of(state).coders) {
      if (coder.pipeline().feedback.kind == feedback::FeedbackKind::dgc) {
        coder.adjust(given.adjustment);
        coder.set_mean_factor(given.mean_factor);
      }
      if (given.spike_limit && coder.has_feedback()) coder.spike_guard().watch(*given.spike_limit);
    }
    return plan;
  }

  std::vector<Bytes> step_on_host(const Given& given, std::vector<std::vector<double>>& norms) {
    training::Pass pass({{0, false}}, given.loss_scale);
    const DType coded = pass.coded_dtype(dtype_);
    std::vector<training::Carried> carried;
    if (!given.carried.empty())
      carried.push_back({.tensor = 0, .first = 0, .dtype = dtype_, .bytes = given.carried});
    std::vector<Bytes> means = given.gradients;
    std::vector<Bytes> widened(means.size(), Bytes(2 * means[0].size()));
    const auto values = [&](std::size_t party) {
      return training::Elements{
          .dtype = coded,
          .bytes = (coded == dtype_ ? means : widened)[party],
      };
    };
    std::deque<LossyBucket> plans;
    std::vector<std::unique_ptr<gradwire::Exchange>> exchanges;
    std::vector<gradwire::Exchange*> pointers;
    for (std::size_t party = 0; party < means.size(); ++party) {
      pass.prepare({.dtype = dtype_, .bytes = means[party]}, carried, values(party));
      LossyBucket& plan = plans.emplace_back(prepare(on_host_[party], given));
      pointers.push_back(
          exchanges.emplace_back(plan.reduce(values(party).bytes, 0, given.facts)).get());
    }
    exchange::Loopback(pointers, 1).run();
    for (std::size_t party = 0; party < means.size(); ++party) {
      EXPECT_FALSE(exchanges[party]->error());
      norms.push_back(plans[party].mean_norms());
      pass.restore(values(party), carried, {.dtype = dtype_, .bytes = means[party]});
    }
    return means;
  }

  bool move_messages(const std::deque<TestBuffer>& workspaces) {
    std::vector<std::optional<Move>> moves(buckets_.size());
    for (std::size_t party = 0; party < moves.size(); ++party)
      moves[party] = buckets_[party].next(workspaces[party].address(), nullptr);
    for (u32 from = 0; from < moves.size() && !is_link_down_; ++from) {
      for (const PeerMove& sent : moves[from].value_or(Move())) {
        const PeerMove received =
            moves[sent.party].value_or(Move()).at(from < sent.party ? from : from - 1);
        EXPECT_EQ(received.receive_bytes, sent.send_bytes);
        test_device().copy(workspaces[sent.party].address() + received.receive_at,
                           workspaces[from].address() + sent.send_at, sent.send_bytes, nullptr);
      }
    }
    return moves[0].has_value();
  }

  DType dtype_;
  std::vector<LossyTensor> tensors_;
  std::deque<LossyState> on_host_, on_device_;
  std::deque<sparse::Bucket> buckets_;
  u32 number_ = 0;
  unsigned attempts_ = 0;
  bool is_link_down_ = false;
};

TEST(DeviceSparse, RandomStepsHaveTheHostsMeansNormsAndState) {
  constexpr std::array kSpecs{
      "dgc(exact=true,warmup=4,min_count=20)",
      "dgc(exact=true,keep=0.01,warmup=0,min_count=0,values=int8,clip=0.05,decay=0.9)",
      "dgc(exact=true,keep=0.001,warmup=2,defaults=plain,clip=0.02)",
      "dgc(exact=true,keep=0.0001,warmup=0,min_count=0,values=bf16,momentum=0.8,nesterov=true)",
      "dgc(exact=true,keep=0.3,warmup=0,values=f32,mask=false,dense_below=4200)",
      "topk",
      "topk(keep=0.05,values=f16,dense_vectors=false)\nlossless\tweight\ndgc(exact=true)\tlong",
  };
  for (u32 seed = 0; seed < 3 * kSpecs.size(); ++seed) {
    std::mt19937 random = seeded(seed);
    const DType dtype = kCodedTypes.at(seed % 3);
    const u32 parties = 1 + static_cast<u32>(random() % 3) + seed % 2;
    SCOPED_TRACE(formatted("seed {}, {} parties", seed, parties));
    BothRoutes routes(kSpecs.at(seed / 3), parties, dtype);
    for (unsigned step = 0; step < 5 && !HasFailure(); ++step) {
      SCOPED_TRACE(step);
      Given given = routes.draw(random);
      if (seed % 4 == 1) given.loss_scale = random() % 2 == 0 ? 128 : 3;
      if (random() % 3 == 0)
        given.carried = values_of(dtype, std::size_t{301} * 41, Content::normal, random);
      given.adjustment = {.accumulates = !given.carried.empty(), .nesterov = seed % 5 == 0};
      if (seed % 2 == 0) given.adjustment.momentum = step == 3 ? 0 : 0.9F;
      if (step > 1) given.mean_factor = 0.1F;
      if (step == 2) given.facts.learning_rate_ratio = 0.5F;
      if (step == 4) given.facts.keep = 0.02;
      routes.step(given);
      if (step == 2) routes.swap_routes();
    }
  }
}

TEST(DeviceSparse, ALargeTensorTakesThreeLevelsOfItsTree) {
  std::mt19937 random = seeded(1);
  BothRoutes routes("dgc(exact=true,warmup=0)", 1, DType::bf16,
                    {{.name = "large", .shape = {1025, 2049}}});
  routes.step(routes.draw(random, Content::normal));
}

TEST(DeviceSparse, ManyTensorsFindTheirRows) {
  std::mt19937 random = seeded(2);
  std::vector<LossyTensor> tensors;
  tensors.reserve(1100);
  for (u64 t = 0; t < 1100; ++t)
    tensors.push_back({.name = std::to_string(t), .shape = {1 + t % 7}});
  BothRoutes routes("dgc(exact=true,min_count=2)", 1, DType::f32, tensors);
  routes.step(routes.draw(random));
}

TEST(DeviceSparse, ManyPartiesTakeTheLosslessAllReduceWhileThatSendsLess) {
  std::mt19937 random = seeded(3);
  const std::vector<LossyTensor> tensors{{.name = "weight", .shape = {100, 400}}};
  BothRoutes routes("topk(keep=0.001,min_count=0,warmup=2,schedule=0.5)", 5, DType::bf16, tensors);
  for (unsigned step = 0; step < 3; ++step) {
    routes.step(routes.draw(random, Content::normal));
    EXPECT_EQ(routes.bucket().stats().from_owners.payload > 0, step < 2);
  }
}

TEST(DeviceSparse, ASpikeCanBeCutWhetherOrNotItsCopyFitsIntoTheReserve) {
  for (const std::size_t reserve : {std::size_t{1} << 20U, std::size_t{40000}}) {
    std::mt19937 random = seeded(4);
    BothRoutes routes("dgc(exact=true,momentum=0.9,dense_below=50)", 2, DType::f32, usual_tensors(),
                      reserve);
    for (unsigned step = 0; step < 3; ++step) {
      Given given = routes.draw(random, Content::normal);
      given.spike_limit = step == 0 ? 0 : 2;
      if (step == 2) given.gradients[1] = routes.draw(random, Content::constant).gradients[1];
      routes.step(given);
      if (step > 0) {
        EXPECT_EQ(routes.attempts(), step == 2 && reserve == 40000 ? 2U : 1U);
      }
      routes.for_each_coder([](lossy::TensorCoder& coder) {
        coder.spike_guard().take_size();
        coder.spike_guard().scale(coder.feedback(), 0.25F);
        coder.spike_guard().forget();
      });
      routes.expect_same_states();
    }
  }
}

TEST(DeviceSparse, WhatIsNotFiniteIsRefusedOrOverflowsAndNeverEntersTheState) {
  for (const float bad : {NAN, INFINITY, 3e38F}) {
    for (const bool is_scaled : {false, true}) {
      std::mt19937 random = seeded(5);
      BothRoutes routes("dgc(exact=true,momentum=0.9,nesterov=true,delay=ignore)", 2, DType::f32);
      routes.step(routes.draw(random));
      Given given = routes.draw(random);
      store(&given.gradients[1][std::size_t{4} * 301 * 41], bad);
      if (is_scaled) given.loss_scale = 0.5;
      EXPECT_TRUE(routes.step_on_device(given) == given.gradients);
      for (u32 party = 0; party < 2; ++party) {
        EXPECT_EQ(routes.bucket(party).overflows(), is_scaled);
        const Error error = routes.bucket(party).refusal().value_or(Error(ErrorKind::limit, ""));
        EXPECT_EQ(std::string_view(error.what()).starts_with("bias: "), !is_scaled && party == 1);
        EXPECT_EQ(error.kind() == ErrorKind::transport, !is_scaled && party == 0);
        for (const float value : routes.state(party).array("bias", LossyArray::residual))
          ASSERT_TRUE(std::isfinite(value));
      }
    }
  }
}

TEST(DeviceSparse, AMessageThatHasNotComeIsAnError) {
  std::mt19937 random = seeded(6);
  BothRoutes routes("dgc", 2, DType::f32);
  routes.lose_messages();
  gradwire::testing::expect_error(ErrorKind::corrupt, "has not arrived",
                                  [&] { routes.step_on_device(routes.draw(random)); });
}

TEST(DeviceSparse, ArraysOnTheDeviceChangeAsThoseOnTheHost) {
  const auto memory = std::make_shared<sparse::Memory>(test_device(), nullptr, 8);
  std::mt19937 random = seeded(7);
  constexpr std::size_t kCount = 2500;
  std::array<feedback::StateArray, 4> host;
  std::array<feedback::StateArray, 4> device;
  for (unsigned turn = 0; turn < 300; ++turn) {
    const std::size_t a = random() % 4;
    const std::size_t b = random() % 4;
    const auto kind = random() % 7;
    for (auto* const arrays : {&host, &device}) {
      feedback::StateArray& own = arrays->at(a);
      if (kind == 0) own = feedback::StateArray(gradwire::testing::gradient(kCount, turn));
      if (kind == 1) own = arrays->at(b);
      if (kind == 2) own.scale(-0.3F);
      if (kind == 3) own.combine(0.7F, 0.4F, arrays->at(b));
      if (kind == 4 && turn % 3 == 0) own = {};
    }
    if (kind < 5) continue;
    host.at(a).create(kCount);
    device.at(a).place_on(memory, kCount);
    if (kind == 5) continue;
    const std::span<const float> expected = std::as_const(host.at(a)).values();
    ASSERT_TRUE(
        std::ranges::equal(bytes_of(std::as_const(device.at(a)).values()), bytes_of(expected)));
    EXPECT_TRUE(device.at(a).is_on_device());
    EXPECT_EQ(device.at(a).estimated_squares(kCount),
              squared_norm(feedback::gradient_of(expected)));
  }
}

TEST(DeviceSparse, OtherMethodsAndParametersSayWhyTheyStayOnTheHost) {
  for (const char* spec : {"dgc", "topk(values=int8)", "lossless\ndgc(clip=1)\tweight"})
    EXPECT_EQ(sparse::why_not_on_device(LossyState(spec, 0, 2)), "") << spec;
  for (const char* spec : {
           "qsgd",
           "dgc(start=3)",
           "dgc(nan=pass)",
           "topk(values=e4m3)",
           "topk(way=two_shot)",
           "topk(feedback=false,force=true)",
           "dgc\nsign\tb",
       })
    EXPECT_NE(sparse::why_not_on_device(LossyState(spec, 0, 2)), "") << spec;
}

}  // namespace
}  // namespace gradwire::device::testing
