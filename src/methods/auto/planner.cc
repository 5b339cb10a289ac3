#include "methods/policy/planner.h"

#include <cmath>

#include "base/fail.h"
#include "base/hash.h"
#include "exchange/exact/pieces.h"
#include "exchange/exact/settings.h"
#include "methods/auto/policy.h"
#include "methods/policy/runner.h"
#include "methods/policy/timing.h"

namespace gradwire {

struct Planner::State {
  lossy::PolicyRunner runner;
  unsigned world = 0, threads = 0;
  std::vector<std::uint64_t> observed;  ///< in this step
  std::uint64_t step = 0;
};

Planner::Planner(const PlannerOptions& options, unsigned threads) {
  if (options.guess >= options.names.size())
    fail(ErrorKind::invalid_argument, "guess: {} given, 0 to 2 allowed", options.guess);
  for (const double value : {options.message_s, options.piece_bytes})
    if (!std::isfinite(value) || value < 0)
      fail(ErrorKind::invalid_argument,
           "message_s and piece_bytes must be finite and at least 0, got {}", value);
  state_ = std::make_unique<State>(State{
      .runner = {std::make_unique<lossy::AutoPolicy>(options), options.names.size(), options.guess},
      .world = options.world,
      .threads = std::max(threads, 1U),
      .observed = {},
  });
}
Planner::~Planner() = default;
Planner::Planner(Planner&&) noexcept = default;
Planner& Planner::operator=(Planner&&) noexcept = default;

std::vector<CompressOptions> Planner::codings() {
  std::vector<CompressOptions> codings(3);
  codings[0].coder = Coder::stored;
  codings[1].level = 0;
  codings[2].level = 2;
  return codings;
}

std::size_t Planner::candidate() const { return state_->runner.plan().fallback; }

void Planner::assign(std::string_view bucket, std::span<BucketTensor> tensors,
                     std::uint32_t first_group) const {
  std::uint64_t key = hash64(bytes_of(bucket));
  for (BucketTensor& tensor : tensors) {
    const auto [candidate, partitions] = assignment_of(state_->runner.plan(), ++key);
    if (tensor.group != 0) continue;
    tensor.group = first_group + static_cast<std::uint32_t>(candidate);
    tensor.partitions = partitions;
  }
}

bool Planner::wants_gradients() const {
  const auto request = state_->runner.request(state_->step);
  return request && request->estimates != lossy::Request::Estimates::none;
}

void Planner::observe(std::string_view bucket, DType dtype,
                      const std::vector<BucketTensor>& tensors, std::span<const std::uint8_t> data,
                      Route route) {
  exchange::check_settings(dtype, 0, state_->world, {});
  const std::uint64_t total = exchange::count_elements(tensors) * element_size(dtype);
  if (data.size() < total)
    fail(ErrorKind::invalid_argument, "data: {} bytes given, the tensors have {}", data.size(),
         total);
  const auto request = state_->runner.request(state_->step).value_or(lossy::Request());
  std::uint64_t key = hash64(bytes_of(bucket));
  for (const BucketTensor& tensor : tensors) {
    const std::size_t bytes = exchange::element_count(tensor) * element_size(dtype);
    const TensorView view{.dtype = dtype, .shape = tensor.shape, .data = data.first(bytes)};
    data = data.subspan(bytes);
    ++key;
    if (bytes == 0 || !state_->runner.include(request, key, bytes, total)) continue;
    state_->observed.push_back(key);
    state_->runner.estimate(key, [&] {
      std::vector<lossy::Estimate> estimates;
      for (const CompressOptions& coding : codings())
        estimates.emplace_back(lossy::time_lossless(coding, view, route, state_->world)).codec_s /=
            state_->threads;
      return estimates;
    });
  }
}

bool Planner::decides() const { return state_->runner.request(state_->step).has_value(); }

std::vector<std::int64_t> Planner::numbers() const {
  const auto request = state_->runner.request(state_->step);
  return request ? state_->runner.numbers(*request, state_->observed) : std::vector<std::int64_t>();
}

void Planner::end_step(const StepTimes& times, std::span<const std::int64_t> combined) {
  if (const auto request = state_->runner.request(state_->step))
    state_->runner.accept(*request, state_->observed, combined);
  state_->observed.clear();
  state_->runner.end_step(state_->step++, times);
}

void Planner::fail_step() {
  state_->observed.clear();
  state_->runner.fail_step();
}

PolicyStatus Planner::status() const { return state_->runner.status(); }

std::vector<std::uint8_t> Planner::save() const {
  const ByteSpan saved = state_->runner.saved();
  return {saved.begin(), saved.end()};
}

void Planner::load(std::span<const std::uint8_t> bytes) {
  state_->runner.load(bytes);
  state_->observed.clear();
}

}  // namespace gradwire
