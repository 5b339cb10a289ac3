// Threads that a caller lends. Without them a call with `threads` > 1 starts its own and ends them.
#pragma once

#include <cstddef>
#include <functional>
#include <memory>

namespace gradwire {

/// Runs tasks on threads of the caller's choice: a ThreadPool, or a few lines around a pool that
/// the program has already.
class Executor {
 public:
  virtual ~Executor() = default;
  /// Calls task(0) to task(n - 1), once each, and returns when all have ended. They may run at once
  /// or one after the other, on any threads, this one included. They throw nothing and never wait
  /// for each other.
  virtual void run(std::size_t n, const std::function<void(std::size_t)>& task) = 0;
};

/// Threads that sleep until there is work. Any number of threads may call run() at the same time.
/// Tasks run in their caller's floating-point mode.
class ThreadPool final : public Executor {
 public:
  /// `threads` counts the one that calls run(), which works too. Throws
  /// Error{invalid_argument} unless it is 1 to 1024.
  explicit ThreadPool(int threads);
  ~ThreadPool() override;
  void run(std::size_t n, const std::function<void(std::size_t)>& task) override;

 private:
  struct State;
  std::unique_ptr<State> state_;
};

/// While it lives, what its own thread calls takes further threads from `executor`, which must
/// outlive it. Options still say how many tasks a call makes at once; the bytes are the same.
class LentThreads {
 public:
  explicit LentThreads(Executor& executor) noexcept;
  ~LentThreads();
  LentThreads(const LentThreads&) = delete;
  LentThreads& operator=(const LentThreads&) = delete;

 private:
  Executor* former_;
};

}  // namespace gradwire
