// Checkpoints for any number of ranks, and their folder.
#include <filesystem>
#include <fstream>
#include <unistd.h>

#include "averager_testing.h"
#include "base/hash.h"

namespace gradwire::testing {
namespace {

namespace fs = std::filesystem;
using mpi::GradientAverager;
using ::testing::HasSubstr;

class AveragerCheckpoint : public ::testing::Test {
 protected:
  void SetUp() override {
    int process = ::getpid();
    MPI_Bcast(&process, 1, MPI_INT, 0, MPI_COMM_WORLD);
    folder_ = fs::temp_directory_path() / ("gradwire-checkpoint-" + std::to_string(process));
  }
  void TearDown() override {
    on_rank_0([&] { fs::remove_all(folder_); });
  }
  static void on_rank_0(const std::function<void()>& work) {
    MPI_Barrier(MPI_COMM_WORLD);
    if (world_rank() == 0) work();
    MPI_Barrier(MPI_COMM_WORLD);
  }
  /// Runs a job on the first ranks, which have these labels of their nodes.
  static void on_ranks(unsigned ranks, unsigned label, const std::function<void(MPI_Comm)>& job) {
    {
      const LabeledComm labeled(std::to_string(label));
      MPI_Comm comm = MPI_COMM_NULL;
      MPI_Comm_split(labeled.get(), world_rank() < ranks ? 0 : MPI_UNDEFINED, 0, &comm);
      if (comm != MPI_COMM_NULL) {
        job(comm);
        MPI_Comm_free(&comm);
      }
    }
    MPI_Barrier(MPI_COMM_WORLD);
  }
  const fs::path& folder() const { return folder_; }

 private:
  fs::path folder_;
};

TEST_F(AveragerCheckpoint, ALosslessLoadRefusesStatesOfDifferentSteps) {
  if (world_size() == 1) GTEST_SKIP();
  GradientAverager first(MPI_COMM_WORLD, "hhuff", small_model());
  const Bytes early = first.save();
  flat_step(first, 0);
  GradientAverager second(MPI_COMM_WORLD, "hhuff", small_model());
  EXPECT_THAT(common_error(ErrorKind::transport,
                           [&] { second.load(world_rank() == 1 ? early : first.save()); }),
              HasSubstr("`the state of step 0` on rank 1"));
  second.load(first.save());
  EXPECT_EQ(second.save(), first.save());
  Bytes version_1{'G', 'W', 'A', 'V', 1, 0, 0, 1, 0};
  ByteWriter(version_1).u64(hash64(version_1));
  second.load(version_1);
  EXPECT_EQ(second.save(), early);
}

TEST_F(AveragerCheckpoint, AStateWithoutTheBareTensorsKeepsItsResiduals) {
  ParameterInfos model{{.name = "weight", .shape = {64, 64}}};
  GradientAverager first(MPI_COMM_WORLD, "topk", model);
  flat_step(first, 0);
  model.push_back({.name = "tensor0", .shape = {64, 64}});
  GradientAverager second(MPI_COMM_WORLD, "topk", model);
  second.load(first.save());
  std::vector<float> expected(first.bytes() / sizeof(float));
  std::vector<float> found(2 * expected.size());
  first.average(expected);
  second.average(found);
  EXPECT_GT(std::ranges::max(expected), 0);
  expected.resize(found.size());
  EXPECT_EQ(found, expected);

  model.back().name = "tensors";
  GradientAverager other(MPI_COMM_WORLD, "topk", model);
  EXPECT_THAT(common_error(ErrorKind::invalid_argument, [&] { other.load(first.save()); }),
              HasSubstr("where this model trains tensors"));
}

TEST_F(AveragerCheckpoint, OtherRanksAndNodesDeliverTheSameResiduals) {
  // Nodes slice the first tensor, and give the others to different ranks.
  ParameterInfos model = small_model();
  model.insert(model.begin(), {.name = "embedding", .shape = {1025, 1024}});
  const char* const spec = "topk(keep=0.5,values=f32)";
  struct Placement {
    unsigned ranks, label;
  };
  const unsigned all = std::min(world_size(), 4U);
  const Placement pairs{.ranks = all, .label = world_rank() / 2};
  const Placement fewer{.ranks = std::max(all, 2U) - 1, .label = world_rank()};
  for (const auto& [from, to] : {std::pair(pairs, fewer), std::pair(fewer, pairs)}) {
    const auto flush = [](GradientAverager& averager) {
      Values total(averager.bytes() / sizeof(float));
      for (int step = 0; step < 3; ++step) {
        Values values(total.size());
        averager.average(values);
        std::ranges::transform(total, values, total.begin(), std::plus());
      }
      return total;
    };
    Values expected;
    on_ranks(from.ranks, from.label, [&](MPI_Comm comm) {
      GradientAverager averager(comm, spec, model);
      flat_step(averager, 0);
      averager.save_checkpoint(folder(), Bytes(3, static_cast<std::uint8_t>(7 + world_rank())));
      expected = flush(averager);
    });
    on_ranks(to.ranks, to.label, [&](MPI_Comm comm) {
      GradientAverager averager(comm, spec, model);
      EXPECT_EQ(averager.load_checkpoint(folder()), Bytes(3, 7));
      const Values found = flush(averager);
      if (world_rank() != 0) return;
      EXPECT_GT(std::ranges::max(expected), 0.1);
      // Values below 1 are rounded a few times on each of four ranks.
      EXPECT_TRUE(std::ranges::equal(
          found, expected, [](float a, float b) { return std::abs(a - b) <= 16 * 0x1p-24F; }));
    });
  }
}

TEST_F(AveragerCheckpoint, MethodsWithSharedStateResumeOnOtherRanks) {
  for (const char* spec : {"hhuff", "dgc", "powersgd(start=0)", "qsgd", "lgreco"}) {
    unsigned step = 0;
    for (const unsigned ranks : {world_size(), std::max(world_size(), 2U) - 1, world_size()}) {
      on_ranks(ranks, world_rank() / 2, [&](MPI_Comm comm) {
        mpi::detail::Averager averager(comm, spec, small_model());
        averager.set_optimizer(mpi::SgdSettings{.momentum = 0.9});
        EXPECT_EQ(averager.load_checkpoint(folder() / spec).has_value(), step > 0);
        const Values means = flat_step(averager, step);
        averager.agree(spec, [&] { return std::to_string(hash64(bytes_of(means))); });
        averager.save_checkpoint(folder() / spec, {});
      });
      ++step;
    }
  }
}

TEST_F(AveragerCheckpoint, LoadAllTakesTheStatesOfOneStepInOrder) {
  mpi::detail::Averager first(MPI_COMM_WORLD, "topk", small_model());
  flat_step(first, 0);
  std::vector<Bytes> states(world_size());
  for (unsigned rank = 0; rank < world_size(); ++rank)
    states[rank] = first.broadcast_bytes("state", first.save(), static_cast<int>(rank));
  GradientAverager second(MPI_COMM_WORLD, "topk", small_model());
  second.load_all(states);
  EXPECT_EQ(flat_step(second, 1), flat_step(first, 1));
  if (world_size() == 1) return;
  GradientAverager alone(MPI_COMM_SELF, "topk", small_model());
  alone.load_all(states);
  EXPECT_THROW(alone.load_all(std::span(states).first(1)), Error);
  std::swap(states[0], states[1]);
  EXPECT_THROW(alone.load_all(states), Error);
}

TEST_F(AveragerCheckpoint, AnUnfinishedSaveLeavesThePreviousCheckpoint) {
  mpi::detail::Averager first(MPI_COMM_WORLD, "topk", small_model());
  EXPECT_EQ(first.load_checkpoint(folder()), std::nullopt);
  flat_step(first, 0);
  first.save_checkpoint(folder(), Bytes{1});
  const Bytes saved = first.save();
  flat_step(first, 1);
  // The last rank fails after the others have written their states.
  const std::vector<mpi::SeenGradient> wrong(world_rank() == world_size() - 1 ? 1 : 0);
  common_error(ErrorKind::invalid_argument,
               [&] { first.save_checkpoint(folder(), Bytes{2}, wrong); });
  GradientAverager second(MPI_COMM_WORLD, "topk", small_model());
  EXPECT_EQ(second.load_checkpoint(folder()), Bytes{1});
  EXPECT_EQ(second.save(), saved);

  first.save_checkpoint(folder(), Bytes{3});
  EXPECT_EQ(std::distance(fs::directory_iterator(folder()), {}), 1 + world_size());
  const auto load = [&] { second.load_checkpoint(folder()); };
  on_rank_0([&] {
    for (const fs::directory_entry& entry : fs::directory_iterator(folder()))
      if (entry.path().string().ends_with("-0.gwav")) fs::resize_file(entry.path(), 20);
  });
  EXPECT_THAT(common_error(ErrorKind::corrupt, load), HasSubstr("-0.gwav is damaged"));
  on_rank_0([&] { std::ofstream(folder() / "checkpoint.gwck", std::ios::app) << "more"; });
  EXPECT_THAT(common_error(ErrorKind::corrupt, load), HasSubstr("checksum"));
  EXPECT_EQ(second.save(), saved);
  common_error(ErrorKind::io, [&] { first.save_checkpoint(folder() / "checkpoint.gwck", {}); });
}

TEST_F(AveragerCheckpoint, RanksMustShareTheFolder) {
  if (world_size() == 1) GTEST_SKIP();
  GradientAverager averager(MPI_COMM_WORLD, "lossless", small_model());
  const auto save = [&] { averager.save_checkpoint(folder() / std::to_string(world_rank()), {}); };
  EXPECT_THAT(common_error(ErrorKind::io, save), HasSubstr("all ranks must share"));
}

}  // namespace
}  // namespace gradwire::testing
