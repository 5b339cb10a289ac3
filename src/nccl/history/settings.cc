#include "nccl/history/settings.h"

#include <charconv>
#include <cmath>

#include "base/environment.h"
#include "base/fail.h"

namespace gradwire::nccl::history {
namespace {

std::optional<std::int64_t> parse_budget(const std::string& given) {
  std::string text;
  for (const unsigned char letter : given)
    if (letter != ' ') text += static_cast<char>(std::tolower(letter));
  if (text.empty() || text == "auto") return std::nullopt;
  if (text == "0" || text == "off") return 0;
  double value = -1;
  const std::string_view unit = std::from_chars(text.data(), text.data() + text.size(), value).ptr;
  const std::size_t power = std::string_view("mgt").find(unit.empty() ? '?' : unit.front());
  if (power != std::string_view::npos) {
    const std::string_view rest = unit.substr(1);
    const bool is_binary = rest == "i" || rest == "ib";
    value *= std::pow(is_binary ? 1024 : 1000, power + 2);
    if ((is_binary || rest.empty() || rest == "b") && value >= 0 && value < 1e18)
      return static_cast<std::int64_t>(value);
  }
  fail(ErrorKind::invalid_argument,
       "GRADWIRE_NCCL_HISTORY is '{}', but must be auto, off or a size such as 500MB or 32GiB",
       given);
}

}  // namespace

Settings read_settings(int ranks_on_node) {
  return {
      .budget_bytes = parse_budget(environment_variable("GRADWIRE_NCCL_HISTORY")),
      // NCCL takes processes with different values of NCCL_HOSTID for different nodes.
      .node = environment_variable("NCCL_HOSTID"),
      .ranks_on_node = ranks_on_node,
      .read_limits = [reader =
                          MemoryLimitReader(ranks_on_node)]() mutable { return reader.read(); },
  };
}

}  // namespace gradwire::nccl::history
