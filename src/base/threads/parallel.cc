#include "base/threads/parallel.h"

#include <thread>
#include <utility>
#include <vector>

#include "base/fail.h"
#include "base/threads/float_mode.h"
#include "gradwire/threads.h"

namespace gradwire {
namespace {

thread_local Executor* lent = nullptr;

}  // namespace

LentThreads::LentThreads(Executor& executor) noexcept : former_(std::exchange(lent, &executor)) {}

LentThreads::~LentThreads() { lent = former_; }

void check_threads(int threads) {
  if (threads < 1 || threads > 1024)
    fail(ErrorKind::invalid_argument, "threads: {} given, 1 to 1024 allowed", threads);
}

void run_workers(std::size_t n, const std::function<void(std::size_t)>& work) {
  if (lent != nullptr) {
    // The program's own executor knows nothing of the mode. New threads inherit it.
    const FloatMode mode;
    return lent->run(n, [&](std::size_t worker) { mode.run([&] { work(worker); }); });
  }
  std::vector<std::jthread> others;
  others.reserve(n - 1);
  for (std::size_t worker = 1; worker < n; ++worker) others.emplace_back(std::cref(work), worker);
  work(0);
}

}  // namespace gradwire
