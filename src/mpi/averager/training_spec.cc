#include "mpi/averager/training_spec.h"

#include <algorithm>
#include <sstream>

#include "base/fail.h"
#include "base/spelling.h"
#include "gradwire/lossy.h"
#include "gradwire/methods.h"

namespace gradwire::mpi {
namespace {

void note_lossy_method(const std::string& method, TrainingSpec& spec, Advice& advice) {
  const SpecInfo info = describe_spec(method);
  spec.has_state |= info.state != "none";
  spec.has_own_momentum |= info.momentum > 0;
  if (!info.states_momentum) spec.implied_momentum = std::max(spec.implied_momentum, info.momentum);
  // Delay compensation depends on the optimizer, and has a warning of its own.
  const auto& dropped = info.dropped_defaults;
  const auto is_delay = [](const std::string& word) { return word.starts_with("delay="); };
  if (std::ranges::all_of(dropped, is_delay)) return;
  spec.has_warned_of_delay |= std::ranges::any_of(dropped, is_delay);
  advice.warn(formatted(
      "{} turns off the tuned defaults {}, which can cost accuracy. Add defaults=tuned to keep "
      "them, or defaults=auto to silence this",
      method, joined(dropped, ", ")));
}

TrainingSpec parse_lossy(std::string_view text, Advice& advice) {
  TrainingSpec spec;
  spec.text = LossyState(text, 0, 1).spec();
  spec.is_lossy = true;
  std::istringstream lines{std::string(text)};
  for (std::string line; std::getline(lines, line);)
    note_lossy_method(line.substr(0, line.find('\t')), spec, advice);
  return spec;
}

/// Spells a lossless spec without its threads, in which ranks may differ.
std::string without_threads(const SpecInfo& info) {
  std::vector<std::string> words;
  for (const auto& [key, value] : info.options)
    if (key != "threads") words.push_back(formatted("{}={}", key, value));
  const std::string name = joined(info.stages, "+");
  return words.empty() ? name : formatted("{}({})", name, joined(words, ","));
}

}  // namespace

TrainingSpec TrainingSpec::parse(std::string_view text, Advice& advice) {
  if (text.find('\n') != std::string_view::npos) return parse_lossy(text, advice);
  const SpecInfo info = describe_spec(text);
  if (info.kind == "lossy") return parse_lossy(text, advice);
  if (info.kind == "blockwise") {
    fail(ErrorKind::invalid_argument,
         "blockwise quantizes on the device, and so works only in Python; qgz does it on the host");
  }
  TrainingSpec spec;
  spec.text = without_threads(info);
  spec.cast = info.cast;
  if (info.kind == "auto") {
    advice.warn("the spec auto measures the link only in Python; here it is the same as lossless");
  } else {
    const std::string normal = normalise_spec(text);
    const std::string codec = info.kind == "none" ? "none" : normal.substr(normal.find('+') + 1);
    spec.compress = parse_method(codec, spec.compress);
  }
  return spec;
}

}  // namespace gradwire::mpi
