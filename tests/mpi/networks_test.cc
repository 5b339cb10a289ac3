// Fragments are sent only where MPI has no choice of networks.
#include "mpi/transport/networks.h"

#include <algorithm>
#include <cstdlib>
#include <numeric>
#include <random>
#include <thread>

#include "fake_interfaces.h"
#include "labeled_comm.h"
#include "mpi/collectives/direct_allreduce.h"
#include "mpi/transport/communicator.h"
#include "mpi_testing.h"

namespace gradwire::testing {
namespace {

constexpr const char* kInclude = "OMPI_MCA_btl_tcp_if_include";
constexpr const char* kExclude = "OMPI_MCA_btl_tcp_if_exclude";

/// Returns a node's interfaces: the loopback, eth0 and `others`.
std::vector<Interface> eth0_and(std::vector<Interface> others) {
  others.push_back({.name = "lo", .address = "127.0.0.1", .flags = IFF_RUNNING | IFF_LOOPBACK});
  others.push_back({.name = "eth0", .address = "10.0.0.1"});
  return others;
}

std::vector<Interface> two_networks() { return eth0_and({{.name = "ib0", .address = "10.0.1.1"}}); }

bool has_one_network(std::vector<Interface> interfaces) {
  const FakeInterfaces fake(std::move(interfaces));
  return mpi::has_one_network();
}

/// MPI has read its variables long ago, so changing them affects only the library. Empty ones hide
/// what MPI has read.
class Networks : public ::testing::Test {
 protected:
  void SetUp() override {
    for (const char* const name : {kInclude, kExclude}) {
      if (const char* const value = std::getenv(name)) saved_.emplace_back(name, value);
      setenv(name, "", 1);
    }
  }
  void TearDown() override {
    for (const char* const name : {kInclude, kExclude}) unsetenv(name);
    for (const auto& [name, value] : saved_) setenv(name, value.c_str(), 1);
  }

 private:
  std::vector<std::pair<const char*, std::string>> saved_;
};

TEST_F(Networks, AreTheConnectedDevices) {
  EXPECT_TRUE(has_one_network(eth0_and({})));
  EXPECT_FALSE(has_one_network(two_networks()));
  EXPECT_FALSE(has_one_network(eth0_and({{.name = "eth1", .address = "fd00::1"}})));
  EXPECT_TRUE(has_one_network(eth0_and({{.name = "eth0", .address = "fd00::1"}})));
  EXPECT_TRUE(has_one_network(eth0_and({{.name = "eth0:1", .address = "10.0.1.1"}})));
  EXPECT_TRUE(has_one_network(eth0_and({{.name = "veth1", .address = "fe80::1"}})));
  EXPECT_TRUE(has_one_network(eth0_and({{.name = "br0", .address = "10.0.1.1", .flags = IFF_UP}})));
}

TEST_F(Networks, AreSeveralIfTheSystemDoesNotTell) { EXPECT_FALSE(has_one_network({})); }

TEST_F(Networks, FollowOpenMpisSelection) {
#ifndef OPEN_MPI
  GTEST_SKIP() << "other libraries ignore these variables";
#endif
  const auto selects_one = [](const char* variable, const char* value) {
    setenv(variable, value, 1);
    const bool result = has_one_network(two_networks());
    setenv(variable, "", 1);
    return result;
  };
  for (const char* const value : {"eth0", "ib0,lo", "ib0,", "10.0.1.0/24", "eth0,10.0.0.1/32"})
    EXPECT_TRUE(selects_one(kInclude, value)) << value;
  for (const char* const value :
       {"", "eth0,ib0", "10.0.0.0/23", "eth0,10.0.1.0/24", "eth", "10.0.0.0/0", "10.0.0.0/33", "/"})
    EXPECT_FALSE(selects_one(kInclude, value)) << value;
  for (const char* const value : {"lo,eth0", "lo,ib", "127.0.0.1/8,10.0.1.0/24"})
    EXPECT_TRUE(selects_one(kExclude, value)) << value;
  for (const char* const value : {"", "lo", "lo,eth1", "10.0.0.0/23"})
    EXPECT_FALSE(selects_one(kExclude, value)) << value;
}

TEST_F(Networks, FollowOpenMpisParameterFile) {
#ifndef OPEN_MPI
  GTEST_SKIP() << "other libraries ignore the file";
#endif
  if (std::getenv("OMPI_MCA_mca_base_param_files") == nullptr)
    GTEST_SKIP() << "needs parameters.conf, which CTest names";
  EXPECT_FALSE(has_one_network(two_networks()));
  unsetenv(kInclude);
  EXPECT_TRUE(has_one_network(two_networks()));
}

TEST_F(Networks, DecideOnEachRankWhetherItSendsFragments) {
  if (world_size() == 1) GTEST_SKIP();
  const bool has_choice = world_rank() % 2 == 0;
  const FakeInterfaces fake(has_choice ? two_networks() : eth0_and({}));
  const LabeledComm comm(std::to_string(world_rank()));
  const auto expect_lengths = [&](const char* name, const std::function<void()>& call) {
    std::size_t longest = 0;
    tamper_with([&](unsigned /*to*/, std::uint64_t /*message*/, Bytes& bytes) {
      longest = std::max(longest, bytes.size());
    });
    call();
    tamper_with(nullptr);
    EXPECT_GE(longest, mpi::kFragmentBytes) << name;
    EXPECT_EQ(longest > mpi::kFragmentBytes, has_choice) << name;
  };
  expect_lengths("lossless", [&] {
    Problem(DType::f64, 160000, {.compress = kCoded}, 72).expect_right(comm.get());
  });
  std::mt19937 random(world_rank());
  std::normal_distribution<float> normal;
  std::vector<float> values(400000);
  for (float& value : values) value = normal(random);
  const std::vector<LossyTensor> tensors{{.name = "w", .shape = {400, 1000}}};
  expect_lengths("gossip", [&] {
    std::vector<float> weights = values;
    mpi::GossipGroup(comm.get(), "choco+lossless", tensors).round(weights);
  });
  expect_lengths("lossy", [&] {
    LossyState state("topk(keep=0.5,defaults=plain)", world_rank(), world_size());
    LossyBucket bucket(state, 0, DType::f32, tensors);
    mpi::allreduce(bucket, values.data(), comm.get());
  });
}

/// Sums without a vote, and counts the messages to each peer.
std::size_t messages_of_direct_sum(const mpi::Communicator& communicator, bool is_whole) {
  Problem problem(DType::f32, std::uint64_t{70001} * world_size(), {}, 73);
  ExchangeStats stats;
  mpi::Context context(communicator);
  context.is_whole = is_whole;
  context.is_confirmed = true;
  context.stats = &stats;
  std::vector<unsigned> ranks(world_size());
  std::iota(ranks.begin(), ranks.end(), 0U);
  const mpi::Addition addition{
      .rule = {.dtype = DType::f32, .order = SumOrder::rank, .world = world_size(), .mean = false},
  };
  mpi::DirectAllreduce sum(context, context.take_tags(), addition, ranks,
                           mpi::Buffers::in_place(problem.input), mpi::Route::automatic);
  const std::size_t before = interposed().uncoded_sends;
  while (!sum.is_done())
    if (!sum.progress()) std::this_thread::yield();
  EXPECT_TRUE(problem.input == problem.expected);
  return (interposed().uncoded_sends - before) / (world_size() - 1);
}

TEST_F(Networks, CarrySharesWholeOrInFragments) {
  if (world_size() == 1) GTEST_SKIP();
  const FakeInterfaces fake(eth0_and({}));
  const LabeledComm comm(std::to_string(world_rank()));
  mpi::Communicator communicator(comm.get());
  while (!communicator.is_connected())
    if (!communicator.connect()) std::this_thread::yield();
  // A share has five fragments, and travels to its owner and back. Two ranks may gather it.
  EXPECT_EQ(messages_of_direct_sum(communicator, true), 2U);
  EXPECT_THAT(messages_of_direct_sum(communicator, false), ::testing::AnyOf(9U, 10U));
}

}  // namespace
}  // namespace gradwire::testing
