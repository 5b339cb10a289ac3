// A rank that runs out of memory in a step. This file replaces operator new, to give it a budget.
#include <cstdlib>
#include <malloc.h>
#include <new>
#include <utility>

#include "averager_testing.h"
#include "mpi/collectives/context.h"

namespace {

// NOLINTBEGIN(*-non-const-global-variables): the allocator has no other place for them
std::atomic<bool> has_budget = false;
std::atomic<std::int64_t> spare_bytes = 0;
std::atomic<std::int64_t> allocations = 0;
// NOLINTEND(*-non-const-global-variables)

}  // namespace

// NOLINTBEGIN(*-no-malloc, *-owning-memory): these are the allocator
[[gnu::noinline]] void* operator new(std::size_t bytes) {
  if (has_budget && std::cmp_less(spare_bytes.load(), bytes)) throw std::bad_alloc();
  ++allocations;
  void* const block = std::malloc(std::max<std::size_t>(bytes, 1));
  if (block == nullptr) throw std::bad_alloc();
  if (has_budget) spare_bytes -= static_cast<std::int64_t>(malloc_usable_size(block));
  return block;
}

[[gnu::noinline]] void operator delete(void* block) noexcept {
  if (has_budget) spare_bytes += static_cast<std::int64_t>(malloc_usable_size(block));
  std::free(block);
}
// NOLINTEND(*-no-malloc, *-owning-memory)

void operator delete(void* block, std::size_t /*bytes*/) noexcept { ::operator delete(block); }

namespace gradwire::testing {
namespace {

TEST(SmallCalls, AllocateNothingOnceWarm) {
  if (world_size() > 8) GTEST_SKIP();
  for (const unsigned label : node_labels()) {
    const LabeledComm comm(std::to_string(label));
    const Problem problem(DType::f32, 64, {.mean = true, .order = SumOrder::rank}, 95);
    Bytes buffer = problem.input;
    finish_farewells();
    problem.run(buffer.data(), comm.get());
    const std::int64_t before = allocations;
    for (int call = 0; call < 20; ++call) problem.run(buffer.data(), comm.get());
    EXPECT_EQ(allocations, before);
  }
}

TEST(AveragerMemory, ARankThatRunsOutFailsAllRanksAlikeAndTheyGoOn) {
  if (world_size() == 1) GTEST_SKIP();
  for (const char* spec : {"lossless", "bf16", "topk"}) {
    for (const std::int64_t spare : {0, 300, 3000, 30000, 300000}) {
      mpi::GradientAverager averager(MPI_COMM_WORLD, spec, two_bucket_model());
      Values values = draw_gradient(averager, 0);
      *mpi::common_to_process<mpi::Scratch>() = {};  // Earlier calls have left memory there.
      common_error(ErrorKind::limit, [&] {
        spare_bytes = spare;
        has_budget = world_rank() == 1;
        try {
          averager.average(values);
        } catch (...) {
          has_budget = false;
          throw;
        }
        has_budget = false;
      });
      flat_step(averager, 1);
      EXPECT_EQ(averager.stats().steps, 1) << spec << " with " << spare << " bytes";
    }
  }
}

}  // namespace
}  // namespace gradwire::testing
