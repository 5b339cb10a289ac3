// Every algorithm gives the same bits, and a call takes the one that suits its nodes and link.
#include <set>
#include <thread>

#include <sys/resource.h>

#include "averager_testing.h"

namespace gradwire::testing {
namespace {

using mpi::Algorithm;
using mpi::GradientAverager;
using ::testing::HasSubstr;

/// While it lives, the last rank cannot make memory to share.
class WithoutSharedMemory {
 public:
  explicit WithoutSharedMemory(bool applies) {
    ::getrlimit(RLIMIT_FSIZE, &usual_);
    const rlimit small{.rlim_cur = 1U << 15U, .rlim_max = usual_.rlim_max};
    if (applies && world_rank() + 1 == world_size()) ::setrlimit(RLIMIT_FSIZE, &small);
  }
  ~WithoutSharedMemory() { ::setrlimit(RLIMIT_FSIZE, &usual_); }
  WithoutSharedMemory(const WithoutSharedMemory&) = delete;
  WithoutSharedMemory& operator=(const WithoutSharedMemory&) = delete;
  WithoutSharedMemory(WithoutSharedMemory&&) = delete;
  WithoutSharedMemory& operator=(WithoutSharedMemory&&) = delete;

 private:
  rlimit usual_{};
};

/// These are one node, a node for each rank, blocks of two, two nodes in turn, and drawn ones.
std::vector<std::vector<unsigned>> layouts_of_nodes(std::mt19937& random) {
  std::vector<std::vector<unsigned>> layouts(5);
  for (unsigned rank = 0; rank < world_size(); ++rank) {
    const std::array labels{0U, rank, rank / 2, rank % 2, static_cast<unsigned>(random() % 3)};
    for (std::size_t k = 0; k < layouts.size(); ++k) layouts[k].push_back(labels[k]);
  }
  return layouts;
}

/// Its values have NaNs, infinities and zeros of both signs.
Problem draw_problem(std::mt19937& random, std::size_t number, const std::vector<unsigned>& nodes) {
  constexpr std::array kOrders{SumOrder::node, SumOrder::node, SumOrder::rank, SumOrder::gloo};
  constexpr std::array<std::uint64_t, 4> kSizes{40, 5000, 20000, 70000};
  const std::uint64_t count = 1 + 2 * (random() % kSizes[number % 3 == 0 ? 0 : random() % 4]);
  std::mt19937_64 shapes(random());
  const mpi::Options options{
      .mean = random() % 3 != 0,
      .order = kOrders[number / 4 % 4],
      .route = static_cast<mpi::Route>(random() % 3),
      .tensors = draw_tensors(count, shapes),
  };
  return {kFloats[number % 4], count, options, random(), nodes};
}

TEST(Algorithms, GiveTheSameBitsOnAnyNodes) {
  std::mt19937 random(world_size());
  std::set<Algorithm> seen;
  for (const std::vector<unsigned>& nodes : layouts_of_nodes(random)) {
    const LabeledComm shared(std::to_string(nodes[world_rank()]));
    const LabeledComm unshared(std::to_string(nodes[world_rank()]));
    for (std::size_t number = 0; number < 16; ++number) {
      Problem problem = draw_problem(random, number, nodes);
      for (const LabeledComm* const comm : {&shared, &unshared}) {
        const WithoutSharedMemory limit(comm == &unshared);
        for (const CompressOptions& compress :
             {CompressOptions(), kCoded, CompressOptions{.coder = Coder::stored}}) {
          problem.options.compress = compress;
          const std::size_t size = problem.input.size();
          Bytes memory(2 * size + 16);
          std::uint8_t* const out = &memory[(random() + world_rank()) % 8];
          const bool is_in_place = (random() + world_rank()) % 2 == 0;
          std::uint8_t* const in = is_in_place ? out : out + size + 1;
          std::ranges::copy(problem.input, in);
          const mpi::AllreduceStats stats =
              mpi::allreduce(is_in_place ? MPI_IN_PLACE : in, out, problem.mpi_count(),
                             problem.dtype, MPI_SUM, comm->get(), problem.options);
          seen.insert(stats.algorithm);
          EXPECT_TRUE(std::ranges::equal(std::span(out, size), problem.expected))
              << "problem " << number << " on nodes " << joined(nodes, ",") << ", algorithm "
              << static_cast<int>(stats.algorithm);
          EXPECT_TRUE(is_in_place || std::ranges::equal(std::span(in, size), problem.input));
        }
      }
    }
  }
  EXPECT_GE(seen.size(), world_size() > 1 ? 4U : 3U);
}

TEST(Algorithms, GiveTheSameBitsInTheAveragersSharedBuffer) {
  std::mt19937 random(world_size());
  for (const std::vector<unsigned>& nodes : layouts_of_nodes(random)) {
    const LabeledComm comm(std::to_string(nodes[world_rank()]));
    for (const DType dtype : kFloats) {
      std::mt19937_64 shapes(random());
      const std::uint64_t count = 1 + 2 * (random() % 50000);
      const Problem problem(dtype, count, {.mean = true, .tensors = draw_tensors(count, shapes)},
                            random(), nodes);
      GradientAverager averager(comm.get(), dtype == DType::bf16 ? "lossless" : "none",
                                {{.name = "w", .shape = {count}, .dtype = dtype}});
      mpi::SharedBuffer<std::uint8_t> shared = averager.shared_buffer<std::uint8_t>();
      for (const bool does_rank_0_share : {true, false, true}) {
        Bytes own(problem.input.size());
        const std::span buffer = does_rank_0_share || world_rank() != 0 ? shared : std::span(own);
        std::ranges::copy(problem.input, buffer.begin());
        averager.average(buffer);
        EXPECT_TRUE(std::ranges::equal(buffer, problem.expected)) << dtype_name(dtype);
      }
    }
  }
}

TEST(Algorithms, GiveALossyMethodTheSameSumsWithoutSharedMemory) {
  ParameterInfos model = two_bucket_model();
  model.front().shape = {1024, 1025};  // It is cut into slices.
  for (const char* const spec : {"topk", "qsgd", "powersgd(start=0)"}) {
    std::vector<Values> means;
    for (const int variant : {0, 1, 2}) {
      const WithoutSharedMemory limit(variant == 0);
      const LabeledComm comm(std::to_string(world_rank() / 2));
      GradientAverager averager(comm.get(), spec, model);
      mpi::SharedBuffer<float> shared = averager.shared_buffer();
      Values own(shared.size());
      const std::span buffer = variant == 2 ? shared : std::span(own);
      for (unsigned step = 0; step < 2; ++step) {
        std::ranges::transform(draw_gradient(averager, step), buffer.begin(),
                               [](float value) { return value / 3; });
        averager.average(buffer);
      }
      means.emplace_back(buffer.begin(), buffer.end());
    }
    EXPECT_TRUE(means[0] == means[1] && means[0] == means[2]) << spec;
  }
}

TEST(Algorithms, KeepLongAndConcurrentCallsApart) {
  const std::vector<std::vector<unsigned>> layouts = [] {
    std::mt19937 random(world_size());
    return layouts_of_nodes(random);
  }();
  for (const std::vector<unsigned>& nodes : std::span(layouts).first(3)) {
    const std::string label = std::to_string(nodes[world_rank()]);
    const std::array<LabeledComm, 2> comms{LabeledComm(label), LabeledComm(label)};
    // On nodes of several ranks, the first takes two runs.
    std::array buffers{Values((1U << 22U) + 77), Values(300001)};
    std::array<mpi::Request, 2> requests;
    for (std::size_t k = 0; k < 2; ++k) {
      for (std::size_t i = 0; i < buffers[k].size(); ++i)
        buffers[k][i] = static_cast<float>((i + k) % 1021 + 2 * world_rank());
      requests[k] =
          mpi::iallreduce(MPI_IN_PLACE, buffers[k].data(), std::ssize(buffers[k]), MPI_FLOAT,
                          MPI_SUM, comms[k].get(), {.compress = {.coder = Coder::stored}});
    }
    for (const std::size_t k : {world_rank() % 2, 1 - world_rank() % 2}) {
      requests[k].wait();
      std::size_t wrong = 0;
      for (std::size_t i = 0; i < buffers[k].size(); ++i)
        wrong +=
            buffers[k][i] == static_cast<float>(((i + k) % 1021 + world_size() - 1) * world_size())
                ? 0
                : 1;
      EXPECT_EQ(wrong, 0U);
    }
  }
}

TEST(Algorithms, LeaveNothingBehindWhenUncodedCallsDifferOrFail) {
  if (world_size() == 1) GTEST_SKIP();
  const bool is_last = world_rank() + 1 == world_size();
  for (const unsigned label : node_labels()) {
    const LabeledComm comm(std::to_string(label));
    const mpi::Options uncoded{.compress = {.coder = Coder::stored}, .order = SumOrder::rank};
    Values values(500001);
    for (const MPI_Count other : {-1, 10, 500001}) {
      common_error(other < 0 ? ErrorKind::invalid_argument : ErrorKind::transport, [&] {
        mpi::allreduce(MPI_IN_PLACE, values.data(), is_last ? other : 500000, MPI_FLOAT, MPI_SUM,
                       comm.get(), {.compress = uncoded.compress});
      });
      Problem(DType::f32, 20000, uncoded, 96).expect_right(comm.get());
    }
    GradientAverager averager(comm.get(), "none", two_bucket_model());
    mpi::SharedBuffer<float> shared = averager.shared_buffer();
    for (const std::size_t reached : {0, 3, 4}) {
      averager.begin(shared);
      for (std::size_t k = 0; k < (is_last ? reached : 4); ++k) averager.ready(3 - k);
      if (is_last) std::this_thread::sleep_for(std::chrono::milliseconds(5));
      common_error(ErrorKind::invalid_argument,
                   [&] { averager.finish(is_last ? std::optional("bad batch") : std::nullopt); });
      std::ranges::copy(draw_gradient(averager, 0), shared.begin());
      averager.average(shared);
      EXPECT_TRUE(std::ranges::equal(shared, mean_of_ranks(draw_gradient(averager, 0))));
    }
  }
}

TEST(Algorithms, KeepAReferenceToARequestsStatsCurrent) {
  if (world_size() == 1) GTEST_SKIP();
  std::vector<float> values(50000, 1);
  auto request =
      gradwire::mpi::iallreduce(MPI_IN_PLACE, values.data(), std::ssize(values), MPI_FLOAT, MPI_SUM,
                                MPI_COMM_WORLD, {.compress = {.level = 2}});
  const auto& held = request.stats();
  request.wait();
  EXPECT_EQ(held.algorithm, Algorithm::coded);
  EXPECT_GT(held.to_owners.sent(), 0);
}

TEST(Algorithms, FollowTheSpecAndTheNodes) {
  if (world_size() == 1) GTEST_SKIP();
  const auto algorithm_of = [](unsigned label, const char* spec) {
    const LabeledComm comm(std::to_string(label));
    GradientAverager averager = spec != nullptr ? GradientAverager(comm.get(), spec, small_model())
                                                : GradientAverager(comm.get(), small_model());
    flat_step(averager, 0);
    EXPECT_EQ(warnings_of(averager), "");
    return averager.stats().algorithm;
  };
  EXPECT_EQ(algorithm_of(0, nullptr), Algorithm::shared_memory);
  EXPECT_EQ(algorithm_of(0, "hhuff"), Algorithm::coded);
  EXPECT_EQ(algorithm_of(0, "lossless"), Algorithm::coded);
  EXPECT_EQ(algorithm_of(world_rank() + 1, "none"), Algorithm::direct);
  auto chosen = static_cast<int>(algorithm_of(world_rank() + 1, nullptr));
  const int own = chosen;
  MPI_Bcast(&chosen, 1, MPI_INT, 0, MPI_COMM_WORLD);
  EXPECT_EQ(own, chosen);
  const WithoutSharedMemory limit(true);
  EXPECT_EQ(algorithm_of(0, "none"), Algorithm::direct);
}

TEST(Algorithms, LetASharedBufferOutliveItsAverager) {
  std::optional<GradientAverager> averager(std::in_place, MPI_COMM_WORLD, small_model());
  mpi::SharedBuffer<float> shared = averager->shared_buffer();
  EXPECT_EQ(shared.data(), averager->shared_buffer().data());
  EXPECT_TRUE(std::ranges::all_of(shared, [](float value) { return value == 0; }));
  std::ranges::fill(shared, static_cast<float>(2 * world_rank()));
  averager->average(shared);
  averager.reset();
  finish_farewells();
  EXPECT_FLOAT_EQ(shared.back(), static_cast<float>(world_size() - 1));
}

TEST(AveragerSteps, TakeTwoVotesWhateverTheirBucketsSamplesAndUnusedParameters) {
  if (world_size() == 1 || world_size() > 8) GTEST_SKIP();
  const LabeledComm comm(std::to_string(world_rank()));
  for (const char* const spec : {"none", "hhuff", "topk"}) {
    GradientAverager averager(comm.get(), spec, two_bucket_model());
    Values values = draw_gradient(averager, 0);
    const std::int64_t before = interposed().ballots;
    averager.begin(values, 1 + world_rank());
    for (const std::size_t parameter : {3, 1, 0}) averager.ready(parameter);
    averager.finish();
    EXPECT_EQ(interposed().ballots - before, 2 * (world_size() - 1)) << spec;
    EXPECT_FALSE(averager.is_used(2));
  }
}

TEST(FinishedRank, IsNoticedWithoutATimeout) {
  if (world_size() == 1) GTEST_SKIP();
  for (const unsigned label : node_labels()) {
    std::optional<LabeledComm> comm(std::to_string(label));
    std::optional<GradientAverager> averager(std::in_place, comm->get(), small_model());
    Problem(DType::f32, 10, {.order = SumOrder::rank}, 97).expect_right(comm->get());
    Values values = flat_step(*averager, 0);
    if (world_rank() == 1) {
      averager.reset();
      comm.reset();
    } else {
      const auto message = [](const std::function<void()>& call) -> std::string {
        try {
          call();
        } catch (const Error& error) {
          return error.kind() == ErrorKind::transport ? error.what() : "another kind";
        }
        return "no error";
      };
      const auto of_averager = [&] {
        world_rank() == 0 ? averager->average(values) : void(averager->join(values));
      };
      EXPECT_THAT(message(of_averager), HasSubstr("rank 1 has finished"));
      EXPECT_THAT(message([&] { Problem(DType::f32, 10, {}, 97).run(values.data(), comm->get()); }),
                  HasSubstr("rank 1 has finished"));
    }
    MPI_Barrier(MPI_COMM_WORLD);
  }
}

}  // namespace
}  // namespace gradwire::testing
