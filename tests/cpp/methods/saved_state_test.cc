// A damaged state does not load, and states from before the checksum do.
#include <gmock/gmock.h>

#include "base/hash.h"
#include "methods/saved_size.h"
#include "support/lossy_testing.h"

namespace gradwire {
namespace {

using ::testing::HasSubstr;
using ::testing::Not;
using testing::refusal;
using testing::World;

TEST(SavedState, EveryFlippedBitAndTruncationIsRefusedAndChangesNothing) {
  World ranks("dgc(momentum=0.9)", 1, {{.name = "w", .shape = {4, 4}}});
  LossyState& state = *ranks.states[0];
  ranks.step(1);
  const Bytes saved = state.save();
  ranks.step(2);
  const Bytes current = state.save();
  for (std::size_t bit = 0; bit < 8 * saved.size(); ++bit) {
    Bytes damaged = saved;
    damaged[bit / 8] ^= static_cast<std::uint8_t>(1U << (bit % 8));
    try {
      state.load(damaged);
      ADD_FAILURE() << "bit " << bit;
    } catch (const Error& error) {
      // Callers take invalid_argument to mean that the spec has changed, and start afresh.
      EXPECT_NE(error.kind(), ErrorKind::invalid_argument) << error.what();
    }
  }
  for (std::size_t size = 0; size < saved.size(); ++size)
    EXPECT_THROW(state.load(std::span(saved).first(size)), Error) << size;
  EXPECT_EQ(state.save(), current);
}

TEST(SavedState, AZeroedPageIsRefusedByEveryReader) {
  World ranks("topk", 1);
  ranks.step(1);
  std::vector<Bytes> saved{ranks.states[0]->save()};
  std::fill_n(saved[0].begin() + 4096, 4096, 0);
  const auto expect_refusal = [](const auto& read) {
    EXPECT_THAT(refusal(ErrorKind::corrupt, read), HasSubstr("checksum"));
  };
  expect_refusal([&] { ranks.states[0]->load(saved[0]); });
  expect_refusal([&] { ranks.states[0]->without_tensors(saved[0]); });
  expect_refusal([&] { LossyState::without_residuals(saved[0], 0, 2); });
  expect_refusal([&] { LossyState::merge(saved, 0, 2); });
  expect_refusal([&] { LossyState::inherit(saved, 0, 2); });
}

TEST(SavedState, OldVersionsLoadAndAreSavedWithAChecksum) {
  for (const std::uint8_t version : Bytes{2, 3}) {
    // Rank 1 of 2 after 7 steps, without shared state or tensors.
    Bytes bytes{'G', 'W', 'L', 'S', version, 4, 't', 'o', 'p', 'k', 1, 2, 7, 0, 0};
    LossyState state("topk", 1, 2);
    state.load(bytes);
    EXPECT_EQ(state.step(), 7U);
    bytes[4] += 2;
    bytes.push_back(0);  // The empty training state is a further field.
    ByteWriter(bytes).u64(hash64(bytes));
    EXPECT_EQ(state.save(), bytes);
    LossyState resumed("topk", 1, 2);
    resumed.load(bytes);
    EXPECT_EQ(resumed.save(), bytes);
  }
}

TEST(SavedState, PiecesAndSizesIncludeTheChecksum) {
  World ranks("dgc(momentum=0.9)", 1);
  ranks.step(1);
  const LossyState& state = *ranks.states[0];
  Bytes pieces;
  state.save([&pieces](ByteSpan piece) { ByteWriter(pieces).bytes(piece); });
  EXPECT_EQ(pieces, state.save());
  EXPECT_EQ(pieces.size(), lossy::saved_size(state));
  EXPECT_LE(pieces.size(), state.saved_bound(testing::kTensors));
}

TEST(SavedState, MergingIsAdvisedOnlyForAnotherWorldSize) {
  const Bytes saved = LossyState("topk", 0, 2).save();
  const auto error_on = [&saved](unsigned rank, unsigned world) {
    return refusal(ErrorKind::invalid_argument,
                   [&] { LossyState("topk", rank, world).load(saved); });
  };
  EXPECT_THAT(error_on(1, 2), HasSubstr("save the state on every rank"));
  EXPECT_THAT(error_on(1, 2), Not(HasSubstr("merge")));
  EXPECT_THAT(error_on(0, 3), HasSubstr("merge"));
}

}  // namespace
}  // namespace gradwire
