// The thread that advances a step while the caller runs its backward pass.
#pragma once

#include <atomic>
#include <cfenv>
#include <condition_variable>
#include <mutex>
#include <thread>

#include "mpi/averager/step.h"

namespace gradwire::mpi {

class StepThread {
 public:
  StepThread() = default;
  ~StepThread();
  StepThread(const StepThread&) = delete;
  StepThread& operator=(const StepThread&) = delete;
  StepThread(StepThread&&) = delete;
  StepThread& operator=(StepThread&&) = delete;

  /// Lends a step to the thread, which computes in the caller's floating-point mode.
  void lend(Step& step);
  /// Tells it that a bucket has become ready.
  void wake();
  /// Returns once the thread has let go of the step, and so calls MPI no more.
  void take_back();

 private:
  void run();
  Step::Status work(Step& step) const;

  std::mutex mutex_;
  std::condition_variable changed_;
  Step* step_ = nullptr;
  std::fenv_t environment_{};
  bool has_news_ = false;
  bool is_working_ = false;
  bool is_ending_ = false;
  std::atomic<bool> is_wanted_back_ = false;
  std::thread thread_{[this] { run(); }};
};

}  // namespace gradwire::mpi
