// Threads code pieces in parallel, change no bits, and never call MPI.
#include <algorithm>
#include <cfenv>
#include <filesystem>
#include <random>
#include <set>

#include "labeled_comm.h"
#include "mpi_testing.h"

namespace gradwire::testing {
namespace {

using mpi::Route;

class Threads : public ::testing::Test {
 protected:
  void SetUp() override { interposed().calls_from_other_threads = 0; }
  void TearDown() override {
    tamper_with(nullptr);
    EXPECT_EQ(interposed().calls_from_other_threads, 0);
  }
};

std::set<std::filesystem::path> thread_ids() {
  const std::filesystem::directory_iterator tasks("/proc/self/task");
  return {begin(tasks), end(tasks)};
}

/// Returns the most messages that one test() sends to the next rank, which are coded together.
int largest_batch(const Problem& problem, MPI_Comm comm) {
  int batch = 0;
  tamper_with([&](unsigned to, std::uint64_t /*message*/, Bytes& /*bytes*/) {
    if (to == (world_rank() + 1) % world_size()) ++batch;
  });
  Bytes buffer = problem.input;
  mpi::Request request = problem.start(buffer.data(), comm);
  int largest = std::exchange(batch, 0);
  while (!request.test()) largest = std::max(largest, std::exchange(batch, 0));
  tamper_with(nullptr);
  EXPECT_TRUE(buffer == problem.expected);
  return largest;
}

TEST_F(Threads, CodeAsManyPiecesAtOnceAsEachCallAsksFor) {
  if (world_size() == 1) GTEST_SKIP();
  for (const Route route : {Route::two_shot, Route::gather_merge}) {
    const LabeledComm comm("");
    Problem problem(DType::f32, 20000, {.compress = kCoded, .route = route, .piece_elements = 500},
                    81);
    for (const int threads : {1, 3, 1, 4, 2}) {
      problem.options.compress.threads = threads;
      EXPECT_EQ(largest_batch(problem, comm.get()), threads);
    }
  }
}

TEST_F(Threads, AreStartedOnceAndOnlyForPiecesThatExist) {
  if (world_size() == 1) GTEST_SKIP();
  if (!std::filesystem::exists("/proc/self/task")) GTEST_SKIP() << "needs /proc";
  const LabeledComm comm("");
  const auto started_by = [&](std::uint64_t count, int threads) {
    const auto before = thread_ids();
    const mpi::Options options{.compress = {.level = 0, .threads = threads}, .piece_elements = 500};
    Problem(DType::f32, count, options, 82).expect_right(comm.get());
    return std::ranges::count_if(thread_ids(),
                                 [&](const auto& id) { return !before.contains(id); });
  };
  EXPECT_EQ(started_by(5000, 1), 0);
  EXPECT_EQ(started_by(500, 4), 0);
  EXPECT_EQ(started_by(501, 4), 1);
  EXPECT_EQ(started_by(5000, 4), 3);
  EXPECT_EQ(started_by(5000, 2), 0);
  EXPECT_EQ(started_by(5000, 4), 0);
}

TEST_F(Threads, MayDifferBetweenCallsAndRanks) {
  std::mt19937 random(world_rank());
  const std::vector<int> counts{-1, 0, 1, 2, 3, 5, 2000};
  for (const unsigned node : {0U, world_rank(), world_rank() / 2}) {
    const LabeledComm comm(std::to_string(node));
    for (std::uint64_t call = 0; call < 16; ++call) {
      const mpi::Options options{
          .compress = {.level = static_cast<int>(call % 4), .threads = counts[random() % 7]},
          .mean = call % 3 == 0,
          .order = call % 5 == 0 ? SumOrder::gloo : SumOrder::rank,
          .route = call / 4 % 2 == 0 ? Route::two_shot : Route::gather_merge,
          .piece_elements = call % 7 == 0 ? 65536U : 400U,
      };
      Problem problem(kFloats[call / 4], 6000, options, call);
      problem.expect_right(comm.get());
      problem.options.compress.threads = counts[random() % 7];
      problem.expect_right(comm.get());
    }
  }
}

TEST_F(Threads, FollowAChangeOfTheRoundingDirection) {
  const LabeledComm comm("");
  Problem problem(DType::f32, 200000, {.compress = kCoded, .mean = true, .piece_elements = 2000},
                  85);
  const auto mean = [&](int threads) {
    problem.options.compress.threads = threads;
    Bytes buffer = problem.input;
    problem.run(buffer.data(), comm.get());
    return buffer;
  };
  EXPECT_TRUE(mean(4) == problem.expected);
  std::fesetround(FE_UPWARD);
  const Bytes by_one = mean(1);
  const Bytes by_four = mean(4);
  std::fesetround(FE_TONEAREST);
  EXPECT_EQ(by_one == problem.expected, world_size() == 1);
  EXPECT_TRUE(by_four == by_one);
  EXPECT_TRUE(mean(4) == problem.expected);
}

TEST_F(Threads, ServeQueuedRequestsAndSplitBuffers) {
  std::vector<Problem> problems;
  for (unsigned k = 0; k < 4; ++k) {
    const mpi::Options options{
        .compress = {.level = 2, .threads = static_cast<int>(1 + (k + world_rank()) % 4)},
        .piece_elements = 300,
        .split_elements = 2500,
    };
    problems.emplace_back(DType::bf16, 6000, options, k);
  }
  std::vector<Bytes> buffers(problems.size());
  std::vector<mpi::Request> requests(problems.size());
  for (std::size_t k = 0; k < problems.size(); ++k) {
    buffers[k] = problems[k].input;
    requests[k] = problems[k].start(buffers[k].data());
  }
  for (std::size_t k = problems.size(); k-- > 0;) {
    requests[k].wait();
    EXPECT_TRUE(buffers[k] == problems[k].expected) << "request " << k;
  }
}

TEST_F(Threads, ChangeNoLossyMeanAndNoGossip) {
  const auto results = [](int threads) {
    const LabeledComm comm("");
    const Problem exact(DType::f32, 3000,
                        {.compress = {.level = 0, .threads = threads}, .piece_elements = 200}, 83);
    LossyState state("qsgd", world_rank(), world_size(), threads);
    LossyBucket bucket(state, 0, DType::f32, {{.name = "w", .shape = {600, 500}}});
    mpi::GossipGroup group(comm.get(), "choco", {{.name = "w", .shape = {3000}}});
    std::mt19937 random(world_rank());
    std::normal_distribution<float> normal;
    std::vector<float> values(300000);
    for (float& value : values) value = normal(random);
    std::vector<float> weights(values.begin(), values.begin() + 3000);
    Bytes buffer = exact.input;
    mpi::Request pending = exact.start(buffer.data(), comm.get());
    group.round(weights);
    mpi::allreduce(bucket, values.data(), comm.get());
    pending.wait();
    EXPECT_TRUE(buffer == exact.expected);
    return std::pair(values, weights);
  };
  EXPECT_TRUE(results(1) == results(static_cast<int>(2 + world_rank())));
}

TEST_F(Threads, ReportDamageOnAllRanksAndServeTheNextCall) {
  if (world_size() == 1) GTEST_SKIP();
  const Problem problem(DType::f32, 20000,
                        {.compress = {.level = 2, .threads = 4}, .piece_elements = 500}, 84);
  for (std::uint64_t damaged = 0; damaged < 10; damaged += 3) {
    tamper_with([&](unsigned to, std::uint64_t message, Bytes& bytes) {
      if (world_rank() == 1 && to == 0 && message == damaged) bytes.back() ^= 1U;
    });
    Bytes buffer = problem.input;
    common_error(ErrorKind::corrupt, [&] { problem.run(buffer.data()); });
    tamper_with(nullptr);
    problem.expect_right();
  }
}

}  // namespace
}  // namespace gradwire::testing
