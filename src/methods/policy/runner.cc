#include "methods/policy/runner.h"

#include <bit>
#include <cmath>

#include "base/fail.h"
#include "base/hash.h"
#include "exchange/protocol/stats.h"

namespace gradwire::lossy {
namespace {

std::vector<double Estimate::*> combined_fields(const Request& request) {
  if (request.estimates == Request::Estimates::costs)
    return {&Estimate::bytes, &Estimate::codec_s, &Estimate::timed_bytes};
  return {&Estimate::bytes, &Estimate::squared_error};
}

// Non-negative doubles are ordered like their bits, and the complement turns max into min.
std::int64_t encode_statistic(double value, bool least = false) {
  const auto bits = std::bit_cast<std::uint64_t>(std::fmin(std::fabs(value), 1e100));
  return std::bit_cast<std::int64_t>(least ? ~bits : bits);
}

double decode_statistic(std::int64_t number, bool least = false) {
  const auto bits = std::bit_cast<std::uint64_t>(number);
  const auto value = std::bit_cast<double>(least ? ~bits : bits);
  if (value >= 0 && value <= 1e100) return value;
  fail(ErrorKind::corrupt, "policy: a peer sent the statistic {}", value);
}

/// Small enough for the margin of LossyState::saved_bound.
Bytes serialise_plan(const TensorPlan& plan) {
  Bytes bytes;
  ByteWriter out(bytes);
  out.varint(plan.fallback);
  for (const auto& [key, assignment] : plan.tensors) {
    out.u64(key);
    out.varint(assignment.candidate);
    out.varint(assignment.partitions);
  }
  return bytes;
}

}  // namespace

PolicyRunner::PolicyRunner(std::unique_ptr<Policy> policy, std::size_t candidates,
                           std::size_t initial, std::uint64_t start)
    : policy_(std::move(policy)),
      candidates_(candidates),
      initial_(initial),
      start_(start),
      plan_(uniform_plan(initial)) {}

std::optional<Request> PolicyRunner::request(std::uint64_t step) const {
  return step < start_ ? std::nullopt : policy_->request(step - start_);
}

const TensorPlan& PolicyRunner::plan() const {
  const TensorPlan* trial = policy_->trial();
  return trial != nullptr ? *trial : plan_;
}

std::uint64_t PolicyRunner::plan_id() const { return hash64(serialise_plan(plan())); }

bool PolicyRunner::include(const Request& request, std::uint64_t key, std::uint64_t bytes,
                           std::uint64_t bucket_bytes) {
  if (request.estimates == Request::Estimates::none) return false;
  auto& [tensor, is_included] = tensors_[key];
  if (std::exchange(is_included, true)) return false;
  tensor.key = key;
  tensor.bytes = static_cast<double>(bytes);
  tensor.bucket_bytes = static_cast<double>(bucket_bytes);
  return request.estimates != Request::Estimates::missing || tensor.estimates.empty();
}

void PolicyRunner::estimate(std::uint64_t key,
                            const std::function<std::vector<Estimate>()>& compute) {
  const exchange::Timer timer(policy_s_);
  tensors_.at(key).choice.estimates = compute();
}

std::vector<std::int64_t> PolicyRunner::numbers(const Request& request, Keys keys) const {
  std::vector<std::int64_t> numbers;
  for (std::size_t i = kMostTimedSteps - request.timed_steps; i < kMostTimedSteps; ++i)
    for (const auto field : kTimeFields)
      numbers.push_back(encode_statistic(own_steps_[i].*field, field != &StepTimes::step_s));
  for (const auto field : combined_fields(request)) {
    for (const std::uint64_t key : keys) {
      const std::vector<Estimate>& estimates = tensors_.at(key).choice.estimates;
      for (std::size_t i = 0; i < candidates_; ++i)
        numbers.push_back(estimates.empty() ? 0 : encode_statistic(estimates[i].*field));
    }
  }
  return numbers;
}

void PolicyRunner::accept(const Request& request, Keys keys,
                          std::span<const std::int64_t> combined) {
  const auto fields = combined_fields(request);
  const std::size_t count =
      request.timed_steps * kTimeFields.size() + keys.size() * candidates_ * fields.size();
  if (combined.size() != count)
    fail(ErrorKind::corrupt, "policy: got {} statistics, expected {}", combined.size(), count);
  auto next = combined.begin();
  combined_steps_.resize(request.timed_steps);
  for (StepTimes& times : combined_steps_)
    for (const auto field : kTimeFields)
      times.*field = decode_statistic(*next++, field != &StepTimes::step_s);
  for (const auto field : fields) {
    for (const std::uint64_t key : keys) {
      std::vector<Estimate>& estimates = tensors_.at(key).choice.estimates;
      estimates.resize(candidates_);
      for (Estimate& estimate : estimates) estimate.*field = decode_statistic(*next++);
      if (estimates[0].bytes == 0) estimates.clear();  // no rank had a usable gradient
    }
  }
}

void PolicyRunner::end_step(std::uint64_t step, const StepTimes& times) {
  own_steps_.pop_front();
  own_steps_.push_back(times);
  if (const auto asked = request(step)) {
    decide(*asked);
  } else if (step >= start_) {
    policy_->advance(plan_);
  }
}

void PolicyRunner::decide(const Request& request) {
  const exchange::Timer timer(policy_s_);
  Observations seen{.tensors = {}, .steps = std::exchange(combined_steps_, {})};
  seen.steps.resize(request.timed_steps);  // a step may have had no exchange
  for (auto& [key, tensor] : tensors_)
    if (std::exchange(tensor.is_included, false) && !tensor.choice.estimates.empty())
      seen.tensors.emplace_back(tensor.choice).candidate = assignment_of(plan_, key).candidate;
  if (policy_->decide(seen, plan_)) saved_ = serialise_plan(plan_);
}

void PolicyRunner::fail_step() {
  // Ranks must agree on which estimates are missing, but each may have come to another point of
  // this step, or not have begun it.
  tensors_.clear();
  combined_steps_.clear();
  policy_->interrupt();
}

PolicyStatus PolicyRunner::status() const {
  PolicyStatus status = policy_->status();
  status.is_measuring = policy_->trial() != nullptr;
  status.policy_s = policy_s_;
  return status;
}

void PolicyRunner::load(ByteSpan bytes) {
  ByteReader in(bytes);
  const auto read = [&in](const char* field, std::uint64_t most) {
    const std::uint64_t value = in.varint(field);
    if (value > most)
      fail(ErrorKind::corrupt, "{}: {} found, at most {} allowed", field, value, most);
    return static_cast<std::uint32_t>(value);
  };
  TensorPlan plan =
      uniform_plan(bytes.empty() ? initial_ : read("policy state, candidate", candidates_ - 1));
  while (in.left() > 0) {
    Assignment& assignment = plan.tensors[in.u64("policy state, tensor")];
    assignment.candidate = read("policy state, candidate", candidates_ - 1);
    assignment.partitions = read("policy state, partitions", UINT32_MAX);
  }
  saved_.assign(bytes.begin(), bytes.end());
  plan_ = std::move(plan);
  tensors_.clear();
  own_steps_.assign(kMostTimedSteps, {});
  policy_->resume(bytes.empty() ? nullptr : &plan_);
}

}  // namespace gradwire::lossy
