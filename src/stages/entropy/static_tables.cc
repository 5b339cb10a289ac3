#include "stages/entropy/static_tables.h"

#include <algorithm>
#include <iterator>
#include <map>
#include <mutex>
#include <utility>
#include <vector>

#include "base/never_destroyed.h"
#include "stages/entropy/fixed_log2.h"

namespace gradwire::entropy {
namespace {

constexpr StaticTable kFamily[] = {
    {0, 0, false, {}},  // no table: an array needs an entry when the family is empty
#include "stages/entropy/static_family.inc"
};

struct LazyCode {
  std::once_flag once;
  StaticCode code;
};

void derive(const StaticTable& table, StaticCode& code) {
  code.table = &table;
  std::array<std::uint64_t, kMaxSymbols> weights;
  std::copy(table.frequencies.begin(), table.frequencies.end(), weights.begin());
  code.lengths = code_lengths(weights);
  constexpr std::uint32_t kWhole = kProbabilityBits << kLog2Bits;
  for (unsigned s = 0; s < kMaxSymbols; ++s) {
    const unsigned frequency = table.frequencies[s];
    code.ans_cost[s] = frequency == 0 ? 0 : kWhole - fixed_log2(frequency);
  }
}

}  // namespace

std::span<const StaticTable> static_tables() noexcept { return std::span(kFamily).subspan(1); }

const StaticTable* find_static_table(std::uint64_t id) noexcept {
  const auto tables = static_tables();
  const auto found =
      std::lower_bound(tables.begin(), tables.end(), id,
                       [](const StaticTable& t, std::uint64_t v) { return t.id < v; });
  return found != tables.end() && found->id == id ? &*found : nullptr;
}

const StaticCode& static_code(const StaticTable& table) {
  static LazyCode codes[std::size(kFamily)];
  LazyCode& lazy = codes[&table - kFamily];
  std::call_once(lazy.once, [&] { derive(table, lazy.code); });
  return lazy.code;
}

std::span<const StaticCode* const> static_codes(unsigned alphabet, bool pairs) {
  static const NeverDestroyed codes([] {
    std::map<std::pair<unsigned, bool>, std::vector<const StaticCode*>> by_kind;
    for (const StaticTable& table : static_tables())
      by_kind[{table.alphabet, table.pairs}].push_back(&static_code(table));
    return by_kind;
  }());
  const auto found = codes->find({alphabet, pairs});
  if (found == codes->end()) return {};
  return found->second;
}

}  // namespace gradwire::entropy
