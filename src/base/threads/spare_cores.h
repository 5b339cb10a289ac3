// Estimates how many cores a group of threads can use without taking any from other threads.
#pragma once

#include <chrono>
#include <map>

#include "base/threads/cpu_limits.h"

namespace gradwire {

/// The system's counters at one moment. Those that it does not provide are absent.
struct CpuUsage {
  std::chrono::steady_clock::time_point time;
  std::map<unsigned, double> idle_s;  ///< by core
  std::vector<unsigned> cores;        ///< of this process
  std::optional<double> quota;
  double cgroup_s = 0;  ///< the CPU time that has counted against the quota
  double own_s = 0;     ///< the CPU time of the group of threads
};

CpuUsage read_cpu_usage(double own_s, const std::filesystem::path& root = "/");

class SpareCores {
 public:
  explicit SpareCores(CpuUsage start = {}) : last_(std::move(start)) {}

  /// Returns what the group has used since the last call plus what nobody has, within the mask and
  /// the quota. One core of each is left to the thread that the group works for.
  double update(CpuUsage usage);

 private:
  CpuUsage last_;
  std::optional<double> estimate_;
};

}  // namespace gradwire
