// The sum of what ranks have sent of one tensor: its order, and bodies that do not belong to it.
#include "exchange/lossy/sum.h"
#include "exchange/lossy/work.h"
#include "methods/registry.h"
#include "support/lossy_testing.h"

namespace gradwire {
namespace {

using exchange::LossySum;
using testing::expect_error;
using testing::Floats;
using testing::gradient;
using Shape = std::vector<std::uint64_t>;

/// What a rank sends of a tensor: its body, with its length in front and room behind.
struct Payload {
  Payload(const std::string& spec, const Floats& values, const Shape& shape,
          DType dtype = DType::f32) {
    lossy::CoderMemory memory;
    lossy::TensorCoder coder(lossy::parse_method(spec, lossy::Use::training).method->pipeline(),
                             "tensor", shape, 0, 1);
    Bytes body;
    Bytes elements(values.size() * element_size(dtype));
    lossy::from_floats(values, dtype, elements);
    encode_tensor(coder, {dtype, elements}, {}, frame::BodyEnd::none, memory, body);
    exchange::append_body(body, bytes);
    size = bytes.size();
    bytes.resize(size + 16);
  }
  ByteReader reader() const { return ByteReader(ByteSpan(bytes).first(size)); }

  Bytes bytes;
  std::size_t size = 0;
};

struct Sum {
  Floats mean(const std::vector<Payload>& payloads, const Shape& shape) {
    LossySum sum(DType::f32, shape, memory);
    for (const Payload& payload : payloads) {
      ByteReader in = payload.reader();
      sum.add_next(in);
      in.expect_end("payload");
    }
    const std::span<const float> mean = sum.dense_mean();
    return {mean.begin(), mean.end()};
  }

  lossy::CoderMemory memory;
};

const char* const kSpecs[] = {"topk(keep=1,values=f32,defaults=plain)", "topk(dense_below=1000)"};

TEST(LossySum, AddsInTheOrderOfRanks) {
  const Shape shape{3, 40};
  for (const char* spec : kSpecs) {
    std::vector<Payload> payloads;
    Floats wanted(120, 0.0F);
    for (unsigned rank = 0; rank < 5; ++rank) {
      const Floats values = gradient(120, rank);
      payloads.emplace_back(spec, values, shape);
      for (std::size_t i = 0; i < values.size(); ++i) wanted[i] += values[i];
    }
    for (float& value : wanted) value *= 1.0F / 5;
    EXPECT_EQ(Sum().mean(payloads, shape), wanted) << spec;
    std::swap(payloads[0], payloads[4]);
    EXPECT_NE(Sum().mean(payloads, shape), wanted) << spec;
  }
}

TEST(LossySum, SparseMeansHaveTheBitsOfDenseOnes) {
  const Shape shape{7, 1001};
  for (const char* spec : {"topk(keep=0.004,defaults=plain)", "topk(keep=0.02,defaults=plain)",
                           "topk(keep=0.3,defaults=plain)"}) {
    std::vector<Payload> payloads;
    for (unsigned rank = 0; rank < 11; ++rank) {
      payloads.emplace_back(spec, gradient(7007, rank % 9), shape);
      Floats expected(7007);
      for (const Payload& payload : payloads)
        std::ranges::transform(Sum().mean({payload}, shape), expected, expected.begin(),
                               std::plus());
      for (float& value : expected) value *= 1.0F / static_cast<float>(payloads.size());
      lossy::CoderMemory memory;
      LossySum sum(DType::f32, shape, memory);
      for (const Payload& payload : payloads) {
        ByteReader in = payload.reader();
        sum.add_next(in);
      }
      const lossy::Selected mean = sum.nonzero_mean();
      Floats placed(7007);
      for (std::size_t i = 0; i < mean.values.size(); ++i) placed[mean.indices[i]] = mean.values[i];
      EXPECT_EQ(placed, expected) << spec << " on " << payloads.size();
      EXPECT_EQ(sum.counts().elements, mean.values.size());
    }
  }
}

TEST(LossySum, RefusesBodiesOfOtherTensors) {
  const Shape shape{3, 40};
  for (const char* spec : kSpecs) {
    for (const Shape& other : {Shape{40, 3}, Shape{1, 3, 40}, Shape{3, 39}})
      expect_error(ErrorKind::corrupt, "dtype or shape differs", [&] {
        const Payload payload(spec, gradient(testing::count({{"", other}}), 1), other);
        Sum().mean({payload}, shape);
      });
    expect_error(ErrorKind::corrupt, "dtype or shape differs",
                 [&] { Sum().mean({Payload(spec, gradient(120, 1), shape, DType::bf16)}, shape); });
    const Payload larger(spec, gradient(240, 1), {6, 40});
    EXPECT_THROW(Sum().mean({larger}, shape), Error) << spec;
  }
}

TEST(LossySum, RefusesWhatIsCutOff) {
  for (const char* spec : kSpecs) {
    Payload payload(spec, gradient(120, 1), {3, 40});
    for (payload.size = 0; payload.size < payload.bytes.size() - 16; ++payload.size)
      EXPECT_THROW(Sum().mean({payload}, {3, 40}), Error) << payload.size;
  }
}

}  // namespace
}  // namespace gradwire
