// Threads that callers lend.
#include <atomic>
#include <cfenv>
#include <thread>

#include "base/threads/parallel.h"
#include "gradwire/threads.h"
#include "support/archive_testing.h"
#include "support/error_testing.h"

namespace gradwire::testing {
namespace {

/// Runs tasks one after the other, the last one first.
class Backwards final : public Executor {
 public:
  void run(std::size_t n, const std::function<void(std::size_t)>& task) override {
    tasks += n;
    while (n > 0) task(--n);
  }
  std::size_t tasks = 0;
};

/// Runs all tasks on a thread that rounds downward.
class RoundsDownward final : public Executor {
 public:
  void run(std::size_t n, const std::function<void(std::size_t)>& task) override {
    std::jthread([&] {
      std::fesetround(FE_DOWNWARD);
      while (n > 0) task(--n);
      EXPECT_EQ(std::fegetround(), FE_DOWNWARD) << "the thread has not got its own mode back";
    }).join();
  }
};

Owned large_tensor() { return TensorMaker(3)(DType::bf16, {700, 900}, Content::normal); }

TEST(ThreadPool, CallsEachTaskOnceForSeveralCallersAtOnce) {
  ThreadPool pool(3);
  constexpr std::size_t kCallers = 4, kTasks = 100;
  std::array<std::array<std::atomic<int>, kTasks>, kCallers> calls{};
  {
    std::vector<std::jthread> callers;
    for (auto& own : calls) {
      callers.emplace_back([&] {
        for (int round = 0; round < 50; ++round) {
          pool.run(kTasks, [&](std::size_t task) { ++own[task]; });
          for (const auto& count : own) ASSERT_EQ(count, round + 1);
        }
      });
    }
  }
  pool.run(0, [](std::size_t) { FAIL(); });
}

TEST(ThreadPool, WorksOnOtherThreadsToo) {
  ThreadPool pool(2);
  std::atomic<int> here = 0;
  pool.run(2, [&](std::size_t) {  // ends only if both run at once
    ++here;
    while (here < 2) std::this_thread::yield();
  });
  EXPECT_EQ(here, 2);
}

TEST(ThreadPool, RunsTasksInTheFloatingPointModeOfEachCall) {
  ThreadPool pool(2);
  for (const int direction : {FE_UPWARD, FE_TOWARDZERO, FE_TONEAREST}) {
    std::fesetround(direction);
    std::atomic<int> here = 0;
    pool.run(2, [&](std::size_t) {
      EXPECT_EQ(std::fegetround(), direction);
      ++here;
      while (here < 2) std::this_thread::yield();
    });
  }
}

TEST(LentThreads, AdoptTheCallersFloatingPointModeAndGetTheirOwnBack) {
  RoundsDownward executor;
  const LentThreads lent(executor);
  std::array<int, 3> directions{};
  std::fesetround(FE_UPWARD);
  run_workers(3, [&](std::size_t worker) { directions.at(worker) = std::fegetround(); });
  std::fesetround(FE_TONEAREST);
  EXPECT_EQ(directions, (std::array{FE_UPWARD, FE_UPWARD, FE_UPWARD}));
}

TEST(ThreadPool, RefusesNumbersOfThreadsThatNoCallMayHave) {
  EXPECT_EQ(refusal(ErrorKind::invalid_argument, [] { ThreadPool(0); }),
            "threads: 0 given, 1 to 1024 allowed");
  refusal(ErrorKind::invalid_argument, [] { ThreadPool(1025); });
}

TEST(LentThreads, MakeTheSameBytesWhicheverWayTasksRun) {
  const Owned tensor = large_tensor();
  const Bytes expected = compress(tensor.view());
  Backwards backwards;
  ThreadPool pool(3);
  for (Executor* const executor :
       {static_cast<Executor*>(&backwards), static_cast<Executor*>(&pool)}) {
    const LentThreads lent(*executor);
    const Bytes frame = compress(tensor.view(), {.threads = 4});
    EXPECT_TRUE(frame == expected);
    EXPECT_TRUE(decompress(frame, {.threads = 4}).data == tensor.data);
  }
  EXPECT_GT(backwards.tasks, 8u);
}

TEST(LentThreads, AreThoseOfTheInnermostScopeAndOfThisThreadOnly) {
  const Owned tensor = large_tensor();
  const auto tasks_of_call = [&](Backwards& executor) {
    const std::size_t before = executor.tasks;
    compress(tensor.view(), {.threads = 2});
    return executor.tasks - before;
  };
  Backwards outer, inner;
  const LentThreads lent(outer);
  {
    const LentThreads nearer(inner);
    EXPECT_GT(tasks_of_call(inner), 0u);
    EXPECT_EQ(outer.tasks, 0u);
  }
  EXPECT_GT(tasks_of_call(outer), 0u);
  std::jthread([&] { EXPECT_EQ(tasks_of_call(outer), 0u); }).join();
}

TEST(LentThreads, PassErrorsOn) {
  Bytes frame = compress(large_tensor().view());
  frame[frame.size() / 2] ^= 1;
  ThreadPool pool(2);
  const LentThreads lent(pool);
  refusal(ErrorKind::corrupt, [&] { decompress(frame, {.threads = 2}); });
}

}  // namespace
}  // namespace gradwire::testing
