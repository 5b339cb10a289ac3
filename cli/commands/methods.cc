// gradwire methods: what a spec string may name.
#include "gradwire/methods.h"

#include <algorithm>
#include <string>

#include <fmt/format.h>
#include <fmt/ranges.h>

#include "commands/commands.h"
#include "io/errors.h"
#include "io/text.h"

namespace gradwire::cli {
namespace {

/// Prints `head`, then `text` with a hanging indent, in 100 columns.
void print_wrapped(std::string head, std::string_view text) {
  const std::size_t width = 100 - std::min<std::size_t>(head.size(), 80);
  while (!text.empty()) {
    const std::size_t end = text.size() <= width ? text.npos : text.rfind(' ', width);
    print(fmt::format("{}{}\n", head, text.substr(0, end)));
    text.remove_prefix(end == text.npos ? text.size() : end + 1);
    head.assign(head.size(), ' ');
  }
}

void print_specs() {
  constexpr std::string_view kRow = "{:<11} {:<24} {:<7} ";
  print(fmt::format(kRow, "spec", "for", "state") + "description\n");
  for (const Method& method : specs()) {
    const SpecInfo info = describe_spec(method.name);
    print_wrapped(
        fmt::format(kRow, method.name, method.uses, info.state),
        fmt::format("{}{}", info.is_experimental ? "Experimental: " : "", method.summary));
  }
  print(
      "\nAll but lossless, none and auto are lossy. Parameters are written as in "
      "\"topk(keep=0.05)\".\n"
      "With state 'tensor', every rank keeps values for all elements between steps.\n"
      "Run 'gradwire methods SPEC' for its operations, state, parameters and their defaults.\n");
}

const Method& entry_of(std::string_view name) {
  return *std::ranges::find(specs(), name, &Method::name);
}

void print_spec(const SpecInfo& info) {
  // A cast takes no parameters; those of "bf16+lossless" belong to its second stage.
  const Method& first = entry_of(info.stages.front());
  const Method& last = entry_of(info.stages.back());
  if (info.stages.size() > 1) print(fmt::format("Cast to {}, then ", first.name));
  print_wrapped(fmt::format("{}: ", last.name), last.summary);
  print_wrapped("  Properties: ",
                fmt::format("{}{}", info.is_experimental ? "experimental, " : "", first.traits));
  print_wrapped("  For:        ", first.uses);
  print_wrapped("  Operations: ", fmt::format("{}", fmt::join(info.operations, ", ")));
  print_wrapped("  State:      ",
                info.state_bytes == 0
                    ? "none per element"
                    : fmt::format("{} bytes per element of the {}", info.state_bytes, info.state));
  print_wrapped("  Source:     ", last.source);
  print(last.parameters.empty() ? "\nNo parameters.\n" : "\nParameters, with defaults:\n");
  for (const MethodParameter& parameter : last.parameters) {
    const std::string setting =
        fmt::format("{}{}{}", parameter.name, parameter.default_value.empty() ? "" : "=",
                    parameter.default_value);
    print_wrapped(fmt::format("  {:<20}  ", setting),
                  fmt::format("{} [{}]", parameter.meaning, parameter.range));
  }
}

/// Invalid parameters are ignored, because this command is how one looks up the valid ones.
SpecInfo describe_leniently(std::string_view spec) {
  try {
    return describe_spec(spec);
  } catch (const Error&) {
    return describe_spec(spec.substr(0, spec.find('(')));
  }
}

}  // namespace

int run_methods(const std::string& name) {
  return guarded("", [&] { name.empty() ? print_specs() : print_spec(describe_leniently(name)); });
}

}  // namespace gradwire::cli
