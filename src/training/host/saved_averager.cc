#include "training/host/saved_averager.h"

#include <bit>
#include <cfloat>
#include <cmath>

#include "base/fail.h"
#include "base/hash.h"

namespace gradwire::training::host {
namespace {

constexpr std::uint32_t kAveragerMagic = 0x56415747;  // "GWAV"
constexpr std::uint8_t kVersionWithoutHistory = 1;
constexpr std::uint8_t kAveragerVersion = 2;

void write_numbers(std::span<const double> numbers, ByteWriter& out) {
  out.varint(numbers.size());
  for (const double number : numbers) out.u64(std::bit_cast<std::uint64_t>(number));
}

std::vector<double> read_numbers(ByteReader& in) {
  constexpr std::uint64_t kMost = 16;
  std::vector<double> numbers(in.count("numbers", kMost));
  for (double& number : numbers) number = std::bit_cast<double>(in.u64("number"));
  return numbers;
}

template <std::size_t kSize>
std::array<double, kSize> to_fields(std::span<const double> numbers) {
  if (numbers.size() != kSize)
    fail(ErrorKind::corrupt, "the saved averager has {} numbers in place of {}", numbers.size(),
         kSize);
  std::array<double, kSize> fields{};
  std::ranges::copy(numbers, fields.begin());
  return fields;
}

/// An absent entry has no numbers.
template <typename Map, typename ToNumbers = std::identity>
void write_entry(const Map& map, const std::string& name, ByteWriter& out, ToNumbers numbers = {}) {
  const auto found = map.find(name);
  found == map.end() ? write_numbers({}, out) : write_numbers(numbers(found->second), out);
}

void write_history(const History& history, std::span<const std::string> names, ByteWriter& out) {
  for (const bool flag : {history.sums_elsewhere, history.keeps_copies, history.is_spike})
    out.u8(flag ? 1 : 0);
  out.u64(history.trace);
  write_numbers(history.norms, out);
  write_numbers(history.scale, out);
  write_numbers(std::array{history.best_ratio}, out);
  for (const std::string& name : names) {
    write_entry(history.momentum, name, out,
                [](const auto& own) { return std::array{own.first, own.second ? 1.0 : 0.0}; });
    write_entry(history.sizes, name, out);
    write_entry(history.ratios, name, out);
    write_entry(history.cuts, name, out, [](double cut) { return std::array{cut}; });
    write_entry(history.trials, name, out);
  }
}

void read_history(ByteReader& in, std::span<const std::string> names, History& history) {
  for (bool* const flag : {&history.sums_elsewhere, &history.keeps_copies, &history.is_spike})
    *flag = in.u8("flag") != 0;
  history.trace = in.u64("trace");
  history.norms = read_numbers(in);
  history.scale = to_fields<std::tuple_size_v<decltype(history.scale)>>(read_numbers(in));
  history.best_ratio = to_fields<1>(read_numbers(in))[0];
  for (const std::string& name : names) {
    if (const auto own = read_numbers(in); !own.empty())
      history.momentum[name] = {to_fields<2>(own)[0], own[1] != 0};
    if (auto own = read_numbers(in); !own.empty()) history.sizes[name] = std::move(own);
    if (auto own = read_numbers(in); !own.empty()) history.ratios[name] = std::move(own);
    if (const auto own = read_numbers(in); !own.empty()) history.cuts[name] = to_fields<1>(own)[0];
    if (const auto own = read_numbers(in); !own.empty()) history.trials[name] = to_fields<6>(own);
  }
}

}  // namespace

Bytes SavedAverager::head() const {
  Bytes bytes;
  ByteWriter out(bytes);
  out.u32(kAveragerMagic);
  out.u8(kAveragerVersion);
  out.varint(steps.value_or(0));
  out.varint(group.rank);
  out.varint(group.nodes.size());
  for (const std::uint32_t node : group.nodes) out.varint(node);
  out.varint(group.slices);
  out.varint(names.size());
  for (std::size_t t = 0; t < names.size(); ++t) {
    out.varint(names[t].size());
    out.bytes(bytes_of(names[t]));
    out.varint(group.coders[t]);
  }
  if (!group.nodes.empty()) write_history(history, names, out);
  out.u64(hash64(bytes));
  return bytes;
}

SavedAverager SavedAverager::parse(ByteSpan bytes) {
  ByteReader in(bytes);
  if (in.u32("magic") != kAveragerMagic)
    fail(ErrorKind::corrupt, "these bytes do not come from an averager's save()");
  const unsigned version = in.u8("version");
  if (version != kVersionWithoutHistory && version != kAveragerVersion) {
    fail(ErrorKind::unsupported, "the saved averager has version {}, this build reads {} and {}",
         version, kVersionWithoutHistory, kAveragerVersion);
  }
  const auto u32 = [&in](const char* field) {
    return static_cast<std::uint32_t>(in.count(field, UINT32_MAX));
  };
  // The lists grow with the bytes that are read, so a damaged count allocates nothing.
  SavedAverager saved;
  if (version != kVersionWithoutHistory) saved.steps = in.varint("steps");
  saved.group.rank = u32("rank");
  for (std::uint32_t n = u32("ranks"); n > 0; --n) saved.group.nodes.push_back(u32("node"));
  saved.group.slices = u32("slices");
  for (std::uint32_t n = u32("tensors"); n > 0; --n) {
    const ByteSpan name = in.bytes("name", u32("name length"));
    saved.names.emplace_back(name.begin(), name.end());
    saved.group.coders.push_back(u32("coder"));
    // That version says only whether the optimizer has had momentum. This one acts as none, until
    // the optimizer's replaces it in the first step.
    if (version == kVersionWithoutHistory && in.u8("momentum") != 0)
      saved.history.momentum[saved.names.back()] = {DBL_MIN, false};
  }
  if (version != kVersionWithoutHistory && !saved.group.nodes.empty())
    read_history(in, saved.names, saved.history);
  const std::uint64_t checksum = hash64(bytes.first(in.offset()));
  if (in.u64("checksum") != checksum)
    fail(ErrorKind::corrupt, "the saved averager does not match its checksum");
  if (saved.group.nodes.empty()) in.expect_end("saved averager");
  saved.state = in.rest();
  return saved;
}

}  // namespace gradwire::training::host
