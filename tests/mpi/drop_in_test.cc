// The C function behaves as MPI_Allreduce does, and communicators cost little.
#include <filesystem>
#include <fstream>
#include <list>
#include <thread>

#include "averager_testing.h"
#include "gradwire/mpi_allreduce.h"

namespace gradwire::testing {
namespace {

constexpr int kLarge = 30001;

void expect_sum_from_c(int count, MPI_Comm comm) {
  Values values(count, 1);
  EXPECT_EQ(gradwire_mpi_allreduce(MPI_IN_PLACE, values.data(), count, MPI_FLOAT, MPI_SUM, comm),
            MPI_SUCCESS);
  EXPECT_TRUE(values == Values(count, static_cast<float>(world_size())));
}

std::ptrdiff_t open_files() {
  return std::distance(std::filesystem::directory_iterator("/proc/self/fd"), {});
}

/// These are sizes by name. Each segment counts once, however often it is mapped.
using Segments = std::map<std::string, std::uint64_t>;

Segments shared_segments() {
  Segments segments;
  std::ifstream maps("/proc/self/maps");
  for (std::string line; std::getline(maps, line);) {
    if (const std::size_t name = line.find("memfd:gradwire"); name != std::string::npos) {
      segments[line.substr(name)] = std::stoull(line.substr(line.find('-') + 1), nullptr, 16) -
                                    std::stoull(line, nullptr, 16);
    }
  }
  return segments;
}

/// Earlier tests' segments may go at any time, so totals cannot be subtracted.
std::uint64_t shared_bytes_beside(const Segments& known) {
  std::uint64_t total = 0;
  for (const auto& [name, bytes] : shared_segments()) total += known.contains(name) ? 0 : bytes;
  return total;
}

TEST(CFunction, SumsLargeBuffersAsTheLibraryDoes) {
  const LabeledComm comm("");
  const Problem problem(DType::f32, kLarge, mpi::Options(), 98);
  Bytes buffer = problem.input;
  EXPECT_EQ(
      gradwire_mpi_allreduce(MPI_IN_PLACE, buffer.data(), kLarge, MPI_FLOAT, MPI_SUM, comm.get()),
      MPI_SUCCESS);
  EXPECT_TRUE(world_size() == 1 || buffer == problem.expected);
}

TEST(CFunction, HandsTheRestToMpiWithoutASetUp) {
  const LabeledComm comm("");
  const int duplicates = interposed().duplicates;
  expect_sum_from_c(2047, comm.get());
  std::vector<int> counts(kLarge, 1);
  Values largest(kLarge, static_cast<float>(world_rank()));
  gradwire_mpi_allreduce(MPI_IN_PLACE, counts.data(), kLarge, MPI_INT, MPI_SUM, comm.get());
  gradwire_mpi_allreduce(MPI_IN_PLACE, largest.data(), kLarge, MPI_FLOAT, MPI_MAX, comm.get());
  EXPECT_EQ(counts.back(), world_size());
  EXPECT_EQ(largest.back(), world_size() - 1);
  EXPECT_EQ(interposed().duplicates, duplicates);
}

TEST(CFunction, ReportsWrongArgumentsAsMpiDoes) {
  const LabeledComm comm("");
  MPI_Comm_set_errhandler(comm.get(), MPI_ERRORS_RETURN);
  Values values(kLarge);
  int error_class = 0;
  MPI_Error_class(
      gradwire_mpi_allreduce(MPI_IN_PLACE, values.data(), -1, MPI_FLOAT, MPI_SUM, comm.get()),
      &error_class);
  EXPECT_EQ(error_class, MPI_ERR_COUNT);
}

TEST(CFunction, NamesCountsThatDiffer) {
  if (world_size() == 1) GTEST_SKIP();
  const LabeledComm comm("");
  MPI_Comm_set_errhandler(comm.get(), MPI_ERRORS_RETURN);
  Values values(kLarge);
  const int code = gradwire_mpi_allreduce(
      MPI_IN_PLACE, values.data(), world_rank() == 0 ? 5000 : 6000, MPI_FLOAT, MPI_SUM, comm.get());
  std::array<char, MPI_MAX_ERROR_STRING> text{};
  int length = 0;
  MPI_Error_string(code, text.data(), &length);
  EXPECT_THAT(text.data(), ::testing::HasSubstr("`count 5000` on rank 0"));
}

TEST(CFunction, WaitsForALateRankWithoutATimeLimit) {
  const LabeledComm comm("");
  const std::chrono::duration<double> usual = mpi::timeout();
  expect_sum_from_c(kLarge, comm.get());
  mpi::set_timeout(std::chrono::milliseconds(1));
  if (world_rank() == 0) std::this_thread::sleep_for(std::chrono::milliseconds(700));
  expect_sum_from_c(kLarge, comm.get());
  mpi::set_timeout(usual);
}

TEST(CFunction, SetsUpOnlySoManyCommunicators) {
  if (world_size() != 2) GTEST_SKIP();
  const int alive = interposed().duplicates - interposed().frees;
  std::list<LabeledComm> comms;
  for (int k = 0; k < 200; ++k) expect_sum_from_c(kLarge, comms.emplace_back("").get());
  EXPECT_LE(interposed().duplicates - interposed().frees - alive, 200 + 2 * 128);
  comms.clear();
  finish_farewells();
}

TEST(Communicators, ShareTheirStagingAndKeepNoDescriptor) {
  const Problem problem(DType::f32, 100000, mpi::Options(), 94);
  problem.expect_right();
  finish_farewells();
  const std::ptrdiff_t files = open_files();
  const Segments before = shared_segments();
  std::list<LabeledComm> comms;
  for (int k = 0; k < 10; ++k) problem.expect_right(comms.emplace_back("").get());
  EXPECT_LE(open_files(), files);
  EXPECT_LE(shared_bytes_beside(before), std::uint64_t{10} * world_size() * (80U << 10U));
}

TEST(Communicators, MapAnAveragersBuffersWhenAllRanksUseThem) {
  if (world_size() == 1) GTEST_SKIP();
  constexpr std::uint64_t kBytes = 8U << 20U;
  Problem(DType::f32, 100000, mpi::Options(), 94).expect_right();
  finish_farewells();
  const Segments before = shared_segments();
  mpi::GradientAverager averager(MPI_COMM_WORLD, {{.name = "w", .shape = {kBytes / 4}}});
  flat_step(averager, 0);
  EXPECT_LT(shared_bytes_beside(before), kBytes);
  const mpi::SharedBuffer<float> shared = averager.shared_buffer();
  for (int step = 0; step < 2; ++step) averager.average(shared);
  EXPECT_GE(shared_bytes_beside(before), world_size() * kBytes);
}

}  // namespace
}  // namespace gradwire::testing
