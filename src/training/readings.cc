#include "training/readings.h"

#include <utility>

namespace gradwire::training {
namespace {

template <typename Value>
Value read_now(const Later<Value>* later) {
  return later != nullptr && *later ? (*later)() : Value();
}

}  // namespace

template <typename Value>
Value Readings::replace(Value& member, Value value) {
  const std::scoped_lock lock(mutex_);
  return std::exchange(member, std::move(value));
}

void Readings::note_pass(Later<Samples> samples, Later<Norms> measured) {
  replace(last_, std::make_shared<const Later<Samples>>(std::move(samples)));
  replace(gone_, {});
  if (measured) replace(measured_, std::make_shared<const Later<Norms>>(std::move(measured)));
}

void Readings::note_step(Later<Samples> samples, Later<Norms> norms) {
  auto step =
      std::make_unique<Step>(Step{.samples = std::move(samples), .norms = std::move(norms)});
  const std::scoped_lock lock(mutex_);
  steps_.push_back(std::move(step));
}

Samples Readings::last() {
  std::unique_lock lock(mutex_);
  const auto later = last_;
  const std::set<std::size_t> gone = gone_;
  lock.unlock();
  Samples samples = read_now(later.get());
  for (const std::size_t t : gone) samples.erase(t);
  return samples;
}

Samples Readings::take_cleared(const Numbers& tensors) {
  if (tensors.empty()) return {};
  Samples all = last();
  Samples cleared;
  for (const std::size_t t : tensors) cleared.insert(all.extract(t));
  const std::scoped_lock lock(mutex_);
  gone_.insert(tensors.begin(), tensors.end());
  return cleared;
}

Steps Readings::take_steps() {
  Steps steps;
  std::optional<Samples> left;
  for (const std::unique_ptr<Step>& step : replace(steps_, {})) {
    steps.applied.push_back(step->norms());
    if (!step->samples) continue;
    if (!left) left = last();
    std::vector<Sums::Sample>& samples = steps.samples.emplace_back();
    for (auto& [t, applied] : step->samples())
      samples.push_back({.tensor = t, .applied = std::move(applied), .last = (*left)[t]});
  }
  if (steps.applied.empty()) return steps;
  std::unique_lock lock(mutex_);
  const auto measured = measured_;
  lock.unlock();
  steps.measured = read_now(measured.get());
  return steps;
}

void Readings::begin_pass() { replace(measured_, {}); }

void Readings::clear() {
  begin_pass();
  note_pass({}, {});
  replace(steps_, {});
}

}  // namespace gradwire::training
