// Estimates how many cores a group of threads can use without taking any from other threads.
#pragma once

#include <chrono>
#include <map>

#include "base/threads/cpu_limits.h"

namespace gradwire {

/// The system's counters at one moment. Those that it does not provide are absent.
struct CpuUsage {
  std::chrono::steady_clock::time_point time;
  std::map<unsigned, double> idle_s;  ///< by core, including work that would give way
  std::vector<unsigned> cores;        ///< of this process
  std::optional<double> quota;
  double cgroup_s = 0;  ///< the CPU time that has counted against the quota
  double own_s = 0;     ///< the CPU time of the group of threads
};

CpuUsage read_cpu_usage(double own_s, const std::filesystem::path& root = "/");

/// Returns how many threads the mask and the quota allow, however busy the cores are.
double allowed_cores(const CpuUsage& usage);

class SpareCores {
 public:
  explicit SpareCores(CpuUsage start = {}) : last_(std::move(start)) {}

  /// Returns what the group has used since the last call plus what nobody has, within the mask and
  /// the quota. One core of each is left to the thread that the group works for.
  double update(CpuUsage usage);

  const CpuUsage& usage() const noexcept { return last_; }
  /// Whether the quota, and not the idle time of the mask, has bounded the last update.
  bool is_bound_by_quota() const noexcept { return is_bound_by_quota_; }

 private:
  CpuUsage last_;
  std::optional<double> estimate_;
  bool is_bound_by_quota_ = false;
};

}  // namespace gradwire
