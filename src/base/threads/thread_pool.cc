#include <condition_variable>
#include <mutex>
#include <thread>
#include <vector>

#include "base/threads/float_mode.h"
#include "base/threads/parallel.h"
#include "gradwire/threads.h"

namespace gradwire {

struct ThreadPool::State {
  /// The tasks of one run().
  struct Job {
    const std::function<void(std::size_t)>& task;
    std::size_t n, begun = 0, ended = 0;
    FloatMode mode = {};
  };
  using Lock = std::unique_lock<std::mutex>;

  std::mutex mutex;
  std::condition_variable_any begins, ends;
  std::vector<Job*> jobs;             ///< those with tasks that nobody has begun
  std::vector<std::jthread> threads;  ///< last, so that they end before the rest

  /// Runs the next task of a job, unlocked meanwhile.
  void run_next(Job& job, Lock& lock) {
    const std::size_t index = job.begun++;
    if (job.begun == job.n) std::erase(jobs, &job);
    lock.unlock();
    job.mode.run([&] { job.task(index); });
    lock.lock();
    if (++job.ended == job.n) ends.notify_all();
  }

  void work(const std::stop_token& stop) {
    Lock lock(mutex);
    while (begins.wait(lock, stop, [&] { return !jobs.empty(); })) run_next(*jobs.front(), lock);
  }
};

ThreadPool::ThreadPool(int threads) : state_(std::make_unique<State>()) {
  check_threads(threads);
  for (int k = 1; k < threads; ++k)
    state_->threads.emplace_back([this](const std::stop_token& stop) { state_->work(stop); });
}

ThreadPool::~ThreadPool() = default;

void ThreadPool::run(std::size_t n, const std::function<void(std::size_t)>& task) {
  if (n == 0) return;
  State::Job job{task, n};
  State::Lock lock(state_->mutex);
  state_->jobs.push_back(&job);
  state_->begins.notify_all();
  while (job.begun < n) state_->run_next(job, lock);
  state_->ends.wait(lock, [&] { return job.ended == n; });
}

}  // namespace gradwire
