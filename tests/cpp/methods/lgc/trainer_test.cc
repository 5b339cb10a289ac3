// LGC's trainer and its replay buffer. tests/python/test_autoencoder.py checks its gradients.
#include "methods/lgc/training/trainer.h"

#include <set>

#include "methods/lgc/network.h"
#include "support/lossy_testing.h"
#include "support/targets_testing.h"

namespace gradwire::lossy {
namespace {

TrainingRecipe small_recipe(bool is_ring, bool is_linear) {
  TrainingRecipe recipe = training_recipe(is_ring, is_linear);
  recipe.architecture.encoder = recipe.architecture.decoder = {8, 8};
  recipe.architecture.code = 1;
  recipe.batch_values = 512;
  return recipe;
}

/// Two ranks share a slow wave of random phase, which a code of a quarter of the length can carry.
/// Each adds noise with a sixteenth of its variance.
LearningSample correlated_sample(unsigned step, unsigned length = 64) {
  LearningSample sample{.leader = step % 2, .world = 2, .values = {}};
  const float phase = 100 * random_unit(RandomKey(step, 0), 0);
  for (unsigned i = 0; i < 2 * length; ++i) {
    const float shared = std::sin(phase + static_cast<float>(i % length) / 10) / std::sqrt(6.0F);
    sample.values.push_back(4 * shared + random_unit(RandomKey(~step, 0), i) - 0.5F);
  }
  return sample;
}

void train_on_steps(AutoencoderTrainer& trainer, unsigned first, unsigned end) {
  for (unsigned step = first; step < end; ++step) {
    trainer.add(correlated_sample(step));
    trainer.add(correlated_sample(1000 + step, 30));
    trainer.train();
  }
}

/// The error of what the ranks decode from an unseen sample, relative to sending nothing.
double held_out_error(const AutoencoderTrainer& trainer, bool is_ring) {
  constexpr unsigned kLength = 2048;
  const LearningSample sample = correlated_sample(5000, kLength);
  Network network(trainer.network());
  testing::Floats code(network.code_size(kLength));
  testing::Floats other_code = code;
  network.encode(std::span(sample.values).first(kLength), code);
  network.encode(std::span(sample.values).last(kLength), other_code);
  for (std::size_t i = 0; is_ring && i < code.size(); ++i) code[i] = (code[i] + other_code[i]) / 2;
  testing::Floats decoded(kLength);
  network.decode(code, decoded);
  testing::Floats mean(kLength);
  for (unsigned i = 0; i < 2 * kLength; ++i) mean[i % kLength] += sample.values[i] / 2;
  return testing::distance(decoded, mean) / testing::distance(mean, testing::Floats(kLength));
}

TEST(LgcTrainer, LearnsWhatTheRanksShareInEveryMode) {
  for (const bool is_ring : {true, false}) {
    for (const bool is_linear : {true, false}) {
      SCOPED_TRACE(::testing::Message() << "ring " << is_ring << ", linear " << is_linear);
      AutoencoderTrainer trainer(small_recipe(is_ring, is_linear));
      EXPECT_GT(held_out_error(trainer, is_ring), 0.9);
      train_on_steps(trainer, 0, 200);
      // The noise in the mean is sqrt(1 / 33) = 0.17 of its norm. This allows twice as much.
      EXPECT_LT(held_out_error(trainer, is_ring), 0.35);
    }
  }
}

TEST(LgcTrainer, ResumesWithTheSameBitsOnEveryTarget) {
  const TrainingRecipe recipe = small_recipe(false, false);
  AutoencoderTrainer whole(recipe);
  train_on_steps(whole, 0, 7);
  const Bytes saved = whole.save();
  train_on_steps(whole, 7, 12);
  testing::on_every_target([&] {
    AutoencoderTrainer resumed(recipe, saved);
    train_on_steps(resumed, 7, 12);
    EXPECT_EQ(resumed.save(), whole.save());
  });
}

TEST(LgcTrainer, RefusesAStateThatIsCutOrInvalid) {
  const TrainingRecipe recipe = small_recipe(true, true);
  AutoencoderTrainer trainer(recipe);
  const std::size_t first_block = trainer.save().size();
  train_on_steps(trainer, 0, 1);
  const Bytes saved = trainer.save();
  const auto expect_refusal = [&](ErrorKind kind, ByteSpan bytes) {
    testing::refusal(kind, [&] { const AutoencoderTrainer loaded(recipe, bytes); });
  };
  for (std::size_t size = 0; size < saved.size(); size += 37)
    expect_refusal(ErrorKind::truncated, std::span(saved).first(size));
  const auto with_byte = [&saved](std::size_t at, std::uint8_t value) {
    Bytes changed = saved;
    changed[at] = value;
    return changed;
  };
  expect_refusal(ErrorKind::corrupt, with_byte(0, 'x'));
  expect_refusal(ErrorKind::unsupported, with_byte(4, 2));
  expect_refusal(ErrorKind::corrupt, with_byte(first_block - 5, 0xbf));  // a negative second moment
  expect_refusal(ErrorKind::corrupt, with_byte(first_block, 2));         // leader 2 of 2
  expect_refusal(ErrorKind::corrupt, with_byte(first_block + 4, 0));     // no ranks
  expect_refusal(ErrorKind::corrupt, with_byte(first_block + 9, 5));     // more than a block
}

TEST(LgcTrainer, KeepsItsWeightsWhenValuesOrGradientsOverflow) {
  for (const float factor : {1e30F, std::numeric_limits<float>::infinity()}) {
    const TrainingRecipe recipe = small_recipe(true, false);
    AutoencoderTrainer trainer(recipe);
    const Bytes before = trainer.network();
    LearningSample sample = correlated_sample(0, 100);
    for (float& value : sample.values) value *= factor;
    trainer.add(sample);
    trainer.train();
    EXPECT_EQ(AutoencoderTrainer(recipe, trainer.save()).network(), before);
    train_on_steps(trainer, 0, 3);
    EXPECT_NE(AutoencoderTrainer(recipe, trainer.save()).network(), before);
  }
}

TEST(LgcReplayBuffer, CutsSamplesAsTheyAreCoded) {
  const Architecture architecture = small_recipe(true, true).architecture;
  const auto blocks_of = [&](unsigned length) {
    ReplayBuffer buffer;
    buffer.add(correlated_sample(1, length), architecture);
    return buffer.blocks();
  };
  EXPECT_TRUE(blocks_of(0).empty());
  EXPECT_EQ(blocks_of(2047).size(), 1U);
  const auto two = blocks_of(2048);
  ASSERT_EQ(two.size(), 2U);
  EXPECT_EQ(two[1].leader, 1U);
  EXPECT_EQ(two[1].values[1024], correlated_sample(1, 2048).values[2048 + 1024]);
  const testing::Floats v = correlated_sample(1, 3).values;
  EXPECT_EQ(blocks_of(3).at(0).values, (testing::Floats{v[0], v[1], v[2], 0, v[3], v[4], v[5], 0}));
}

TEST(LgcReplayBuffer, KeepsTheLatestBlocksWithinItsBoundForAnyWorldSize) {
  const Architecture architecture = small_recipe(true, true).architecture;
  for (const unsigned world : {300U, 1024U, 1025U}) {
    ReplayBuffer buffer;
    for (unsigned step = 0; step < 4; ++step)
      buffer.add({.leader = step, .world = world, .values = testing::Floats(world * kBlockValues)},
                 architecture);
    ASSERT_EQ(buffer.blocks().size(), world == 300 ? 3U : 1U);
    EXPECT_EQ(buffer.blocks().back().leader, 3U);
    Bytes stored;
    ByteWriter out(stored);
    buffer.write(out);
    EXPECT_LE(stored.size(), ReplayBuffer::stored_bound(architecture));
  }
}

TEST(LgcReplayBuffer, DrawsDistinctBlocksOfOneShapeAndReachesAll) {
  ReplayBuffer buffer;
  for (unsigned i = 0; i < 10; ++i)
    buffer.add(correlated_sample(i, i % 2 == 0 ? 16 : 64), small_recipe(true, true).architecture);
  std::set<const LearningSample*> seen;
  for (std::uint64_t seed = 0; seed < 100; ++seed) {
    const auto batch = buffer.draw(100, seed);
    const std::size_t size = batch.at(0)->values.size();
    EXPECT_EQ(std::set(batch.begin(), batch.end()).size(), size == 32 ? 3U : 1U);
    for (const LearningSample* block : batch) EXPECT_EQ(block->values.size(), size);
    seen.insert(batch.begin(), batch.end());
  }
  EXPECT_EQ(seen.size(), 10U);
}

}  // namespace
}  // namespace gradwire::lossy
