// THC's exchange, which works on parts of a tensor, against the same steps for whole tensors.
#include "gradwire/lossy.h"
#include "lossy/coder/coder.h"
#include "lossy/transform/hadamard.h"
#include "methods/experimental/thc/thc.h"
#include "methods/registry.h"
#include "support/thc_testing.h"

namespace gradwire::lossy::thc_testing {
namespace {

/// What a rank alone decodes of its own tensor.
Values mean_of_one(Values values, const PowerBlocks& blocks, const TensorCoder& coder) {
  const TableQuantiser quantiser({});
  Values norms;
  EXPECT_TRUE(measure_norms(values, blocks, norms));
  values.resize(blocks.padded());
  rotate(values, blocks, coder.seed_of(0, true));
  std::vector<std::uint8_t> entries(blocks.padded());
  quantiser.quantise(values, blocks, norms, {coder.seed_of(0, false), 0}, entries);
  for (std::uint8_t& entry : entries) entry = quantiser.table().entries.at(entry);
  quantiser.decode(entries, blocks, norms, values);
  rotate_back(values, blocks, coder.seed_of(0, true));
  values.resize(blocks.values());
  return values;
}

TEST(ThcExchange, GivesInPartsWhatWholeTensorsGive) {
  struct Case {
    std::string spec;
    std::size_t largest;
  };
  for (const auto& [spec, largest] : {Case{"thc", 1024}, Case{"thc(rotation=8192)", 8192},
                                      Case{"thc(rotation=32,feedback=false)", 32}}) {
    const std::size_t n = 40007;  // parts have some 12,000 values, or three blocks
    const Values values = some_values(n, 9);
    const TensorCoder coder(parse_method(spec, Use::training).method->pipeline(), "weight", {n, 1},
                            0, 1);
    LossyState state(spec, 0, 1);
    LossyBucket bucket(state, 0, DType::f32, {{"weight", {n, 1}}});
    Values data = values;
    const auto exchange =
        bucket.reduce({reinterpret_cast<std::uint8_t*>(data.data()), n * sizeof(float)}, 0);
    ASSERT_FALSE(exchange->error());
    EXPECT_EQ(data, mean_of_one(values, PowerBlocks(n, largest), coder)) << spec;
  }
}

}  // namespace
}  // namespace gradwire::lossy::thc_testing
