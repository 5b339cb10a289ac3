#include "nccl/history/settings.h"

#include <charconv>
#include <cmath>

#include "base/environment.h"
#include "base/fail.h"

namespace gradwire::nccl::history {
namespace {

constexpr double kMaxBudgetBytes = 1e18;

double memory_of_job(int ranks_on_node) {
  const std::vector<MemoryLimit> limits = MemoryLimitReader(ranks_on_node).read();
  return std::min(static_cast<double>(limit_of_job(limits).total), kMaxBudgetBytes);
}

std::optional<std::int64_t> read_budget(int ranks_on_node) {
  constexpr const char* kName = "GRADWIRE_NCCL_HISTORY";
  const std::string text = setting_value(kName);
  if (text.empty() || parse_switch(text) == true) return std::nullopt;
  if (parse_switch(text) == false) return 0;
  double value = -1;
  const std::string_view unit = std::from_chars(text.data(), text.data() + text.size(), value).ptr;
  if (unit == "%" && value >= 0 && value <= 100)
    return static_cast<std::int64_t>(value / 100 * memory_of_job(ranks_on_node));
  const std::size_t power = std::string_view("mgt").find(unit.empty() ? '?' : unit.front());
  if (power != std::string_view::npos) {
    const std::string_view rest = unit.substr(1);
    const bool is_binary = rest == "i" || rest == "ib";
    value *= std::pow(is_binary ? 1024 : 1000, power + 2);
    if ((is_binary || rest.empty() || rest == "b") && value >= 0 && value < kMaxBudgetBytes)
      return static_cast<std::int64_t>(value);
  }
  fail(ErrorKind::invalid_argument,
       "{} is '{}', but must be auto, off or a size such as 500MB, 32GiB or 50%", kName,
       environment_variable(kName));
}

}  // namespace

const MemoryLimit& limit_of_job(const std::vector<MemoryLimit>& limits) {
  using enum MemoryLimit::Kind;
  const MemoryLimit* found = &limits.front();
  for (const MemoryLimit& limit : limits)
    if ((limit.kind == cgroup || limit.kind == slurm) && limit.total <= found->total)
      found = &limit;
  return *found;
}

Settings read_settings(int ranks_on_node) {
  return {
      .budget_bytes = read_budget(ranks_on_node),
      // NCCL takes processes with different values of NCCL_HOSTID for different nodes.
      .node = environment_variable("NCCL_HOSTID"),
      .ranks_on_node = ranks_on_node,
      .read_limits = [reader =
                          MemoryLimitReader(ranks_on_node)]() mutable { return reader.read(); },
  };
}

}  // namespace gradwire::nccl::history
