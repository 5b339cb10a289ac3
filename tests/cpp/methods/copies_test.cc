// The means of a tensor that several groups of ranks hold, each beside other tensors.
#include "methods/copies.h"

#include "gradwire/methods.h"
#include "lossy/codec/elements.h"
#include "methods/registry.h"
#include "support/lossy_testing.h"

namespace gradwire {
namespace {

using testing::Floats;
using testing::gradient;
using testing::World;

constexpr std::size_t kCopied = (96 * 80) + 80;

/// The ranks of one group. The copies come first, and the shard's gradients are the group's own.
class CopyHolders {
 public:
  CopyHolders(const std::string& spec, unsigned world, std::uint64_t rows, DType dtype = DType::f32)
      : tensors_{
            {.name = "weight", .shape = {96, 80}},
            {.name = "norm", .shape = {80}},
            {.name = "shard", .shape = {rows, 70}},
        },
        ranks_(spec, world, tensors_),
        dtype_(dtype) {
    for (unsigned r = 0; r < world; ++r)
      ranks_.buckets[r] = LossyBucket(*ranks_.states[r], 0, dtype, tensors_);
  }

  LossyState& state(unsigned rank) { return *ranks_.states[rank]; }
  void protect(bool has_same_layout) {
    for (const auto& state : ranks_.states)
      lossy::keep_copies_equal(*state, {"weight", "norm"}, has_same_layout);
  }

  /// Returns the copies' means, or nothing if the step fails.
  Floats step(float shard_scale, float first_element = 0.25F) {
    const auto step = static_cast<std::uint32_t>(state(0).step());
    std::vector<Bytes> data(ranks_.states.size(), Bytes(ranks_.n * element_size(dtype_)));
    std::vector<std::unique_ptr<Exchange>> exchanges;
    std::vector<Exchange*> pointers;
    for (unsigned r = 0; r < data.size(); ++r) {
      Floats values = gradient(ranks_.n, (10 * step) + r);
      for (float& value : std::span(values).subspan(kCopied)) value *= shard_scale;
      if (r == 0) values[0] = first_element;
      lossy::from_floats(values, dtype_, data[r]);
      pointers.push_back(exchanges.emplace_back(ranks_.buckets[r].reduce(data[r], step)).get());
    }
    testing::Loopback(pointers, 1).run();
    const bool has_failed = exchanges.back()->error().has_value();
    for (const auto& state : ranks_.states) state->end_step(!has_failed);
    Floats means(has_failed ? 0 : kCopied);
    lossy::to_floats(ByteSpan(data[0]).first(means.size() * element_size(dtype_)), dtype_, means);
    return means;
  }

 private:
  std::vector<LossyTensor> tensors_;
  World ranks_;
  DType dtype_;
};

TEST(Copies, GetTheSameMeansUnderEveryMethodWhateverIsBesideThem) {
  std::vector<std::string> specs{
      "lgreco(every=2,method=qsgd)", "adaptive(target_ms=0.001)",
      "auto(method=topk)",           "auto(method=dgc(start=2))",
      "lgc(learn=0,dense_below=64)", "qgz(feedback=true,rotation=64)",
      "topk\nsign\tweight\tshard",   "threshold(bound=0.01)",
  };
  for (const Method& method : lossy::registered_methods())
    if (method.uses.starts_with("training") && method.name != "threshold")
      specs.emplace_back(method.name);
  for (const std::string& spec : specs) {
    for (const auto& [world, dtype] : {std::pair(2U, DType::f32), std::pair(3U, DType::bf16)}) {
      CopyHolders one(spec, world, 70, dtype);
      CopyHolders other(spec, world, 330, dtype);
      one.protect(/*has_same_layout=*/false);
      other.protect(/*has_same_layout=*/false);
      for (unsigned step = 0; step < 14; ++step) {
        const Floats means = one.step(0.01F);
        ASSERT_EQ(means.size(), kCopied) << spec;
        ASSERT_TRUE(means == other.step(30)) << spec << ", " << world << " ranks, step " << step;
      }
    }
  }
}

TEST(Copies, StayCompressedWhereTheyCannotDrift) {
  const auto is_compressed = [](const char* spec, bool has_same_layout) {
    CopyHolders ranks(spec, 3, 70);
    ranks.protect(has_same_layout);
    const bool is_lossy = ranks.step(1) != CopyHolders("topk(start=9)", 3, 70).step(1);
    EXPECT_EQ(ranks.state(0).plan().back().second != "lossless", is_lossy) << spec;
    return is_lossy;
  };
  EXPECT_TRUE(is_compressed("topk", false));
  EXPECT_TRUE(is_compressed("qsgd(way=two_shot)", true));
  EXPECT_FALSE(is_compressed("qsgd(way=two_shot)", false));
  EXPECT_FALSE(is_compressed("lgreco", true));
}

TEST(Copies, DeliverTheResidualsOfAStateThatCompressedThem) {
  CopyHolders before("lgreco", 2, 70);
  CopyHolders after("lgreco", 2, 70);
  CopyHolders exact("topk(start=9)", 2, 70);
  after.protect(/*has_same_layout=*/true);
  Floats missing(kCopied);
  for (unsigned step = 0; step < 4; ++step) {
    for (unsigned r = 0; r < 2 && step == 3; ++r) after.state(r).load(before.state(r).save());
    const Floats sent = (step < 3 ? before : after).step(1);
    const Floats due = exact.step(1);
    for (std::size_t i = 0; i < kCopied; ++i) missing[i] += due[i] - sent[i];
    // Each element has had about ten roundings of at most 2^-25, as values stay below 1.
    const double rounding = 10 * 0x1p-25 * std::sqrt(kCopied);
    EXPECT_EQ(testing::distance(missing, Floats(kCopied)) < rounding, step == 3) << "step " << step;
  }
  for (const LossyDelay& delay : after.state(0).delays()) EXPECT_EQ(delay.name, "shard");
}

TEST(Copies, AreRefusedIfTheyAreNotFinite) {
  for (const char* spec : {"sign", "lgreco"}) {
    CopyHolders ranks(spec, 2, 70);
    ranks.protect(/*has_same_layout=*/false);
    EXPECT_TRUE(ranks.step(1, NAN).empty()) << spec;
    EXPECT_FALSE(ranks.step(1).empty()) << spec;
  }
}

}  // namespace
}  // namespace gradwire
