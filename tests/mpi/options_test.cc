// Calls have no level by default, and a program that has chosen a coding keeps it.
#include <random>

#include "gradwire/methods.h"
#include "labeled_comm.h"
#include "mpi_testing.h"

namespace gradwire::testing {
namespace {

using mpi::Options;

constexpr std::uint64_t kRows = 60;
constexpr std::uint64_t kColumns = 200;

/// Rows and columns have their own scales, which only level 2 and above predict.
std::vector<float> gradient() {
  std::mt19937 random(world_rank());
  std::normal_distribution<float> normal;
  std::vector<float> values(kRows * kColumns);
  for (std::size_t i = 0; i < values.size(); ++i) {
    const auto scale = static_cast<float>(1U << (i / kColumns % 13 + i % kColumns % 11));
    values[i] = i % kColumns < 30 ? 0 : scale * normal(random);
  }
  return values;
}

/// The communicator is new, so that no plan of an earlier call affects the bytes.
std::uint64_t bytes_sent(Options options) {
  const LabeledComm comm("");
  options.tensors = {{.shape = {kRows, kColumns}}};
  options.route = mpi::Route::gather_merge;  // The matrix stays whole for any number of ranks.
  std::vector<float> values = gradient();
  const mpi::AllreduceStats stats = mpi::allreduce(MPI_IN_PLACE, values.data(), std::ssize(values),
                                                   MPI_FLOAT, MPI_SUM, comm.get(), options);
  return stats.to_owners.payload + stats.from_owners.payload;
}

std::uint64_t bytes_at_level(int level) { return bytes_sent({.compress = {.level = level}}); }

using Change = void (*)(CompressOptions&);

std::uint64_t bytes_after(Change change, Options options = {}) {
  change(options.compress);
  return bytes_sent(options);
}

class Level : public ::testing::Test {
 protected:
  void SetUp() override {
    if (world_size() == 1) GTEST_SKIP();
  }
};

TEST_F(Level, ThatIsUnsetLeavesOpenWhetherACallIsCoded) {
  const std::uint64_t uncoded = bytes_sent({.compress = {.coder = Coder::stored}});
  EXPECT_GT(bytes_at_level(0), bytes_at_level(2));
  EXPECT_NE(uncoded, bytes_at_level(0));
  EXPECT_EQ(bytes_sent({}), uncoded);  // Within a node, coding never pays.
  EXPECT_EQ(bytes_after([](CompressOptions& options) { options.threads = 3; }), uncoded);
  EXPECT_EQ(bytes_after([](CompressOptions& options) { options.checksum = false; }), uncoded);
}

TEST_F(Level, IsTheOneThatIsNamed) {
  std::vector<std::uint64_t> sizes;
  for (int level = 0; level <= 3; ++level) {
    const std::uint64_t size = sizes.emplace_back(bytes_at_level(level));
    Options assigned;
    assigned.compress.level = level;
    EXPECT_EQ(bytes_sent(assigned), size);
    EXPECT_EQ(bytes_sent({{level}}), size);  // NOLINT(modernize-use-designated-initializers)
    EXPECT_EQ(bytes_sent({.compress = parse_method(formatted("lossless(level={})", level))}), size);
  }
  EXPECT_NE(sizes[0], sizes[1]);
  EXPECT_GT(sizes[1], sizes[2]);
}

TEST_F(Level, IsNotSelectedByBracesOrTheBareSpec) {
  const std::uint64_t expected = bytes_sent({});
  EXPECT_EQ(bytes_sent({.compress = {}}), expected);
  EXPECT_EQ(bytes_sent({.compress = {.threads = 2}}), expected);
  EXPECT_EQ(bytes_after([](CompressOptions& options) { options = {}; }), expected);
  EXPECT_EQ(bytes_sent({.compress = parse_method("lossless(threads=2)")}), expected);
  EXPECT_EQ(bytes_sent({.compress = {.level = 0, .pairs = false}}), bytes_at_level(0));
}

TEST_F(Level, IsTwoWhenOnlyAnOptionOfTheHigherLevelsIsAssigned) {
  const std::vector<Change> changes{
      [](CompressOptions& options) { options.coder = Coder::huffman; },
      [](CompressOptions& options) { options.coder = Coder::ans; },
      [](CompressOptions& options) { options.tables = Tables::dynamic; },
      [](CompressOptions& options) { options.tables = Tables::fixed; },
      [](CompressOptions& options) { options.tables = Tables::gennorm; },
      [](CompressOptions& options) { options.zeros = Zeros::none; },
      [](CompressOptions& options) { options.zeros = Zeros::in_band; },
      [](CompressOptions& options) { options.zeros = Zeros::runs; },
      [](CompressOptions& options) { options.zeros = Zeros::bitmap; },
      [](CompressOptions& options) { options.pairs = false; },
  };
  const std::uint64_t fastest = bytes_at_level(0);
  for (std::size_t k = 0; k < changes.size(); ++k) {
    const std::uint64_t size = bytes_after(changes[k]);
    EXPECT_EQ(size, bytes_after(changes[k], {.compress = {.level = 2}})) << "change " << k;
    EXPECT_NE(size, fastest) << "change " << k;
  }
}

TEST_F(Level, MustBeSetOnAllRanksOrNone) {
  Problem problem(DType::f32, 5000, Options(), 80);
  if (world_rank() != 0) problem.options.compress.level = 0;
  EXPECT_THAT(common_error(ErrorKind::transport, [&] { problem.expect_right(); }),
              ::testing::HasSubstr("`level unset` on rank 0, `level 0` on rank 1"));
}

}  // namespace
}  // namespace gradwire::testing
