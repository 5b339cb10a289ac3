// Each thread has its own rounding direction and treatment of subnormals. A thread of a pool keeps
// those that its creator had, so it must adopt the mode of each caller that it works for. Otherwise
// a result would depend on which thread happens to compute it.
#pragma once

#include <cfenv>
#include <thread>

namespace gradwire {

/// The floating-point environment of the thread that constructs it.
class FloatMode {
 public:
  FloatMode() noexcept { std::fegetenv(&environment_); }

  /// Calls `task`, which throws nothing, in this mode, and then restores the thread's own.
  template <typename Task>
  void run(const Task& task) const {
    if (std::this_thread::get_id() == owner_) return task();
    const FloatMode own;
    std::fesetenv(&environment_);
    task();
    std::fesetenv(&own.environment_);
  }

 private:
  std::fenv_t environment_{};
  std::thread::id owner_ = std::this_thread::get_id();
};

}  // namespace gradwire
