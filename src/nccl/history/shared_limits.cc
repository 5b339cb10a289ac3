#include "nccl/history/shared_limits.h"

#include <algorithm>
#include <unistd.h>

#include "base/formatted.h"

namespace gradwire::nccl::history {
namespace {

/// Slurm's polling and the address space count reclaimable memory as used.
bool causes_reclaim(const MemoryLimit& limit) {
  return limit.kind != MemoryLimit::Kind::slurm && limit.kind != MemoryLimit::Kind::address_space;
}

}  // namespace

SharedLimits::SharedLimits(Settings settings) : settings_(std::move(settings)) { measure(); }

NodeCounter& SharedLimits::counter(const MemoryLimit& limit, const std::string& quantity) {
  // A cgroup's folder is the same file in every container that can see it.
  std::filesystem::path folder = limit.folder.empty() ? "/dev/shm" : limit.folder;
  const std::string node = limit.folder.empty() ? settings_.node.value_or("") : "";
  const std::string name = formatted("gradwire {} {} {}", node, limit.scope, quantity);
  const std::string key = folder.string() + name;
  const bool is_private = limit.kind == MemoryLimit::Kind::address_space;
  if (is_private || !settings_.node) folder.clear();
  const int ranks = is_private ? 1 : settings_.ranks_on_node;
  return counters_.try_emplace(key, folder, name, ranks).first->second;
}

std::int64_t SharedLimits::used_under(const MemoryLimit& limit) const {
  if (!causes_reclaim(limit)) return held_;
  return std::max<std::int64_t>(held_ - reclaimable_, 0);
}

SharedLimits::Allowance SharedLimits::measure_allowance(const MemoryLimit& limit) {
  NodeCounter& used = counter(limit, "used");
  used.set(used_under(limit));
  return {
      .limit = limit,
      .held = &counter(limit, "held"),
      .used = &used,
      .free = limit.available + used.sum().bytes,
  };
}

void SharedLimits::measure() {
  std::vector<MemoryLimit> limits = settings_.read_limits();
  const MemoryLimit job = limit_of_job(limits);
  // A limit that may not be enforced yields to a stated budget.
  std::erase_if(limits, [&](const MemoryLimit& limit) {
    return !limit.is_enforced.value_or(!settings_.budget_bytes);
  });
  std::vector<Allowance> measured;
  measured.reserve(limits.size() + 1);
  for (const MemoryLimit& limit : limits) measured.push_back(measure_allowance(limit));
  // Whatever the budget, this much stays free for the job to grow into until the next check.
  const std::int64_t margin = std::ranges::min(limits, {}, &MemoryLimit::total).total / 8;
  const std::int64_t least_free = std::ranges::min(measured, {}, &Allowance::free).free;
  for (Allowance& each : measured) {
    each.budget = each.free - margin;
    each.threshold = each.free - margin * 3 / 4;
    if (settings_.budget_bytes) continue;
    std::int64_t share = each.free / (each.free == least_free ? 4 : 2);
    // A mapping that does not fit fails at once, before anything could be given back.
    if (each.limit.kind == MemoryLimit::Kind::address_space) share = each.free / 8;
    each.budget = std::min(each.budget, share);
    each.threshold = std::min(each.threshold, share + share / 3);
  }
  const std::string owner = formatted("{} {} {}", settings_.node.value_or(""), ::getuid(),
                                      settings_.budget_bytes.value_or(-1));
  if (settings_.budget_bytes) {
    measured.push_back({
        .limit = job,
        .held = &counter(job, "held by " + owner),
        .budget = *settings_.budget_bytes,
        .threshold = INT64_MAX,
    });
  }
  job_demand_ = &counter(job, "demand of " + owner);
  job_demand_->set(demand_);
  // The process may have moved to another cgroup.
  for (const Allowance& old : allowances_) {
    if (std::ranges::count(measured, old.held, &Allowance::held) > 0) continue;
    old.held->set(0);
    if (old.used != nullptr) old.used->set(0);
  }
  allowances_ = std::move(measured);
  publish();
}

void SharedLimits::publish() {
  for (const Allowance& each : allowances_) {
    each.held->set(held_);
    if (each.used != nullptr) each.used->set(used_under(each.limit));
  }
}

// The bytes are added before the sums are checked, so two processes cannot both take the last ones.
bool SharedLimits::reserve(std::int64_t bytes) {
  held_ += bytes;
  publish();
  const auto fits = [](const Allowance& each) { return each.held->sum().bytes <= each.budget; };
  if (bytes <= 0 || std::ranges::all_of(allowances_, fits)) return true;
  held_ -= bytes;
  publish();
  return false;
}

double SharedLimits::excess_share() const {
  double share = 0;
  for (const Allowance& each : allowances_) {
    const std::int64_t held = each.held->sum().bytes;
    if (held > 0 && held > each.threshold)
      share = std::max(share, 1 - static_cast<double>(each.budget) / static_cast<double>(held));
  }
  return std::min(share, 1.0);
}

// At ten readings per second, a job would have to fill 40 GB/s to cross this distance unseen.
// However, the monitor can stall while the job fills one large mapping. A job's own limit is chosen
// to fit the job, so one such mapping may always reach it.
bool SharedLimits::is_near_limit() const {
  constexpr std::int64_t kMinDistanceBytes = 4'000'000'000;
  return std::ranges::any_of(allowances_, [&](const Allowance& each) {
    const MemoryLimit& limit = each.limit;
    if (limit.kind != MemoryLimit::Kind::node) return causes_reclaim(limit);
    return limit.available < std::max(kMinDistanceBytes, limit.total / 16);
  });
}

std::int64_t SharedLimits::set_demand(std::int64_t bytes) {
  job_demand_->set(demand_ = bytes);
  return job_demand_->sum().bytes;
}

BudgetState SharedLimits::state() const {
  const auto unused = [](const Allowance& each) { return each.budget - each.held->sum().bytes; };
  const Allowance& tightest = *std::ranges::min_element(allowances_, {}, unused);
  return {
      .limit = tightest.limit,
      .is_stated = tightest.used == nullptr,
      .budget_bytes = std::max<std::int64_t>(tightest.budget, 0),
      .held = tightest.held->sum(),
  };
}

}  // namespace gradwire::nccl::history
