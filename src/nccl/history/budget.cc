#include "nccl/history/budget.h"

#include <algorithm>

namespace gradwire::nccl::history {
namespace {

void raise_peak(std::atomic<std::int64_t>& peak, std::int64_t value) {
  if (value > peak) peak = value;
}

}  // namespace

Budget::Budget(Settings settings) : settings_(std::move(settings)), limits_(settings_) {}

void Budget::measure() {
  limits_.set_reclaimable(wants_reclaimable_ ? reclaimable_ : 0);
  limits_.measure();
  if (limits_.is_near_limit()) wants_reclaimable_ = true;
  next_measurement_ = std::chrono::steady_clock::now() + settings_.check_interval;
}

bool Budget::reserve_locked(std::int64_t bytes) {
  if (bytes > 0 && std::chrono::steady_clock::now() >= next_measurement_) measure();
  const bool fits = limits_.reserve(bytes);
  raise_peak(statistics().peak_held, limits_.held_bytes());
  return fits;
}

bool Budget::reserve(std::int64_t bytes) {
  const Lock lock(mutex_);
  return reserve_locked(bytes);
}

std::int64_t Budget::held_bytes() {
  const Lock lock(mutex_);
  return limits_.held_bytes();
}

BudgetState Budget::state() {
  const Lock lock(mutex_);
  measure();
  return limits_.state();
}

bool Budget::reserve_reclaimable(std::int64_t bytes) {
  const Lock lock(mutex_);
  if (!reserve_locked(bytes)) return false;
  reclaimable_ += bytes;
  if (wants_reclaimable_) limits_.set_reclaimable(reclaimable_);
  return true;
}

double Budget::excess_share() {
  const Lock lock(mutex_);
  if (limits_.held_bytes() == 0) return 0;
  measure();
  const double share = limits_.excess_share();
  // Giving memory back can stall the monitor: munmap waits while the job fills a large mapping.
  if (share > 0) wants_reclaimable_ = true;
  return share;
}

void Budget::add_demand(std::int64_t bytes, bool is_short) {
  const Lock lock(mutex_);
  // During a shortage the histories may have forgotten a part of what they need.
  peak_demand_ = std::max(peak_demand_, limits_.set_demand(demand_ += bytes));
  has_been_short_ |= is_short;
  if (has_been_short_) raise_peak(statistics().sufficient, peak_demand_);
}

}  // namespace gradwire::nccl::history
