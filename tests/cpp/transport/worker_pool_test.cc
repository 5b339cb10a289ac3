#include "transport/connection/worker_pool.h"

#include <sched.h>

#include <gtest/gtest.h>

#include "support/fake_root.h"
#include "support/transport_testing.h"

namespace gradwire::transport {
namespace {

class CountingTask : public WorkerPool::Task {
 public:
  bool step() noexcept override {
    cores_ = cpu_limits(1).own_mask;
    ++steps_;
    return false;
  }
  int steps() const { return steps_; }
  int cores() const { return cores_; }

 private:
  std::atomic<int> steps_ = 0, cores_ = 0;
};

TEST(WorkerPool, ThreadsDoNotKeepTheMaskOfAPinnedCaller) {
  CountingTask task;
  std::thread([&] {
    cpu_set_t one{};
    CPU_SET(::sched_getcpu(), &one);
    ::sched_setaffinity(0, sizeof one, &one);
    WorkerPool pool({.max_threads = 1});
    pool.request_help(task);
    testing::poll_until([&] { return task.steps() > 0; });
    pool.withdraw(task);
  }).join();
  EXPECT_EQ(task.cores(), cpu_limits(1).own_mask);
}

TEST(WorkerPool, HelpWithOthersReachesOnlyPendingTasks) {
  std::array<CountingTask, 4> tasks;
  auto& [busy, finished, withdrawn, waiting] = tasks;
  WorkerPool pool({.max_threads = 1});
  for (CountingTask& task : tasks) pool.set_pending(task, true);
  pool.set_pending(finished, false);
  pool.withdraw(withdrawn);
  pool.request_help_with_others(busy);
  testing::poll_until([&] { return tasks.back().steps() > 0; });
  for (CountingTask& task : tasks) pool.withdraw(task);
  EXPECT_EQ(waiting.steps(), 1);
  EXPECT_EQ(busy.steps() + finished.steps() + withdrawn.steps(), 0);
}

TEST(WorkerPool, ThreadsServeOneConnectionWhileTheOwnerIsBusyWithAnother) {
  const Bytes message = testing::normal_bf16_bytes(std::size_t{32} << 10U);  // This is one piece.
  Bytes first(message.size());
  Bytes second(message.size());
  const auto context = testing::transport_context({.threads = 2});
  testing::LoopbackConnection polled(context);
  testing::LoopbackConnection other(context);
  other.sender().send(message, {});
  const auto receive = other.receiver().receive(second);
  testing::poll_until([&] { return polled.transfer(message, first) && receive->is_done; });
  EXPECT_EQ(second, message);
}

TEST(WorkerPool, ThreadsWorkOnlyWhileCoresAreSpare) {
  if (cores_of_process().size() < 2) GTEST_SKIP() << "needs two cores";
  const testing::FakeRoot root;  // Without counters, all cores count as idle.
  root.write("proc/self/cgroup", "0::/\n");
  CountingTask task;
  WorkerPool pool({.max_threads = 64, .needs_spare_cores = true}, root.path());
  const auto request_until = [&](const auto& condition) {
    testing::poll_until([&] {
      pool.request_help(task);
      std::this_thread::sleep_for(std::chrono::milliseconds(1));
      return condition();
    });
    pool.withdraw(task);
  };
  EXPECT_EQ(pool.parallelism(), 1);
  request_until([&] { return task.steps() > 0; });
  EXPECT_EQ(pool.parallelism(), std::min<std::size_t>(cores_of_process().size(), 65));

  root.write("sys/fs/cgroup/cpu.max", "100000 100000\n");
  request_until([&] { return pool.parallelism() == 1; });
  const int steps = task.steps();
  int requests = 0;
  request_until([&] { return ++requests == 50; });
  EXPECT_EQ(task.steps(), steps);

  root.write("sys/fs/cgroup/cpu.max", "max 100000\n");
  request_until([&] { return task.steps() > steps; });
  EXPECT_GT(pool.parallelism(), 1);
}

/// Keeps every thread that enters it until it is released.
class HoldingTask : public WorkerPool::Task {
 public:
  bool step() noexcept override {
    ++threads_;
    is_released_.wait(false);
    return false;
  }
  int threads() const { return threads_; }
  void release() {
    is_released_ = true;
    is_released_.notify_all();
  }

 private:
  std::atomic<int> threads_ = 0;
  std::atomic<bool> is_released_ = false;
};

TEST(WorkerPool, OneRequestWakesSeveralThreads) {
  HoldingTask task;
  WorkerPool pool({.max_threads = 8});
  pool.request_help(task, 3);
  testing::poll_until([&] { return task.threads() == 3; });
  EXPECT_TRUE(task.is_attended());
  task.release();
  pool.withdraw(task);
  EXPECT_EQ(task.threads(), 3);
  EXPECT_FALSE(task.is_attended());
}

/// Asks for help until the pool has measured the load.
UsableThreads measured_threads(WorkerPool& pool, WorkerPool::Task& task) {
  testing::poll_until([&] {
    pool.request_help(task, 8);
    std::this_thread::sleep_for(std::chrono::milliseconds(1));
    return pool.usable_threads().limit != ThreadLimit::unmeasured;
  });
  return pool.usable_threads();
}

/// Counters that stand still show no idle time.
void occupy_all_cores(const testing::FakeRoot& root) {
  std::string lines = "cpu\n";
  for (const unsigned core : cores_of_process())
    lines += "cpu" + std::to_string(core) + " 0 0 0 1 0\n";
  root.write("proc/stat", lines);
}

TEST(WorkerPool, ABusyConnectionHasTheThreadsOfNcclWithoutSpareCores) {
  const testing::FakeRoot root;
  occupy_all_cores(root);
  const int granted = std::min(static_cast<int>(cores_of_process().size()) - 1, 2);
  HoldingTask task;
  WorkerPool pool({.max_threads = 8, .needs_spare_cores = true, .threads_per_task = 2},
                  root.path());
  EXPECT_FALSE(pool.has_threads());
  pool.set_pending(task, true);
  pool.request_help(task, 8);
  testing::poll_until([&] { return task.threads() >= granted; });
  std::this_thread::sleep_for(std::chrono::milliseconds(20));
  EXPECT_EQ(task.threads(), granted);
  EXPECT_EQ(pool.parallelism(), 1 + granted);
  EXPECT_FALSE(pool.can_take_over());
  task.release();
  pool.withdraw(task);
}

TEST(WorkerPool, TheThreadsOfNcclStayWithinTheQuota) {
  if (cores_of_process().size() < 2) GTEST_SKIP() << "needs two cores";
  const testing::FakeRoot root;
  root.write("proc/self/cgroup", "0::/\n");
  root.write("sys/fs/cgroup/cpu.max", "100000 100000\n");
  CountingTask task;
  WorkerPool pool({.max_threads = 8, .needs_spare_cores = true, .threads_per_task = 2},
                  root.path());
  pool.set_pending(task, true);
  const UsableThreads usable = measured_threads(pool, task);
  pool.withdraw(task);
  EXPECT_EQ(task.steps(), 0);
  EXPECT_EQ(usable.count, 1U);
  EXPECT_EQ(usable.limit, ThreadLimit::quota);
}

TEST(WorkerPool, AFixedCountIsBelievedOnABusyMachine) {
  const testing::FakeRoot root;
  occupy_all_cores(root);
  CountingTask task;
  WorkerPool pool({.max_threads = 15}, root.path());
  EXPECT_TRUE(pool.can_take_over());
  std::this_thread::sleep_for(std::chrono::milliseconds(110));  // A measurement would now be due.
  pool.request_help(task);
  testing::poll_until([&] { return task.steps() > 0; });
  pool.withdraw(task);
  EXPECT_EQ(pool.parallelism(), 16);
  EXPECT_EQ(pool.usable_threads().limit, ThreadLimit::setting);
}

/// Counts the pieces that the thread which has made it encodes.
class OwnersEncoder final : public Encoder {
 public:
  explicit OwnersEncoder(int& pieces) : pieces_(&pieces) {}
  bool has_history() const override { return false; }
  void set_peer(std::uint32_t /*owner*/) override {}
  bool may_continue_history() const override { return false; }
  void on_loss(const LostSegment& /*loss*/) override {}
  EncodedPiece encode(const OutgoingPiece& /*piece*/, std::span<std::uint8_t> /*out*/) override {
    if (std::this_thread::get_id() == owner_) ++*pieces_;
    return {};
  }

 private:
  int* pieces_;
  std::thread::id owner_ = std::this_thread::get_id();
};

TEST(WorkerPool, AnOwnerThatHandsOverEncodesNothingUnlessThereAreNoThreads) {
  const Bytes message = testing::normal_bf16_bytes(std::size_t{4} << 20U);
  for (const unsigned threads : {1, 4}) {
    int pieces = 0;
    Bytes buffer(message.size());
    testing::LoopbackConnection connection(std::make_shared<Context>(
        Options{.threads = threads, .always_hands_over = true},
        Codec{.make_encoder = [&] { return std::make_unique<OwnersEncoder>(pieces); }}));
    connection.transfer(message, buffer);
    EXPECT_TRUE(buffer == message);
    EXPECT_EQ(pieces, threads == 1 ? 16 : 0);
  }
}

}  // namespace
}  // namespace gradwire::transport
