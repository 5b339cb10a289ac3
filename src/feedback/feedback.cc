#include "feedback/feedback.h"

#include <algorithm>
#include <bit>
#include <cmath>
#include <limits>

#include "base/fail.h"
#include "base/numeric/magnitude.h"
#include "base/simd/fetch.h"
#include "base/simd/simd.h"
#include "base/threads/split.h"

namespace gradwire::feedback {
namespace {

constexpr auto kInvalid = ErrorKind::invalid_argument;
constexpr std::size_t kMaxDimensions = 64;
constexpr std::uint8_t kVersion = 1;
constexpr std::uint8_t kVersionWithoutMomentum = 2;

std::size_t count_elements(const std::string& name, std::span<const std::uint64_t> shape) {
  constexpr std::uint64_t kMost = std::numeric_limits<std::ptrdiff_t>::max() / sizeof(float);
  if (shape.size() > kMaxDimensions)
    fail(ErrorKind::limit, "feedback of '{}': {} dimensions, at most {} allowed", name,
         shape.size(), kMaxDimensions);
  std::uint64_t elements = 1;
  for (const std::uint64_t length : shape) {
    if (length > kMost / elements)
      fail(ErrorKind::limit, "feedback of '{}': the shape has more than {} elements", name, kMost);
    elements *= std::max<std::uint64_t>(length, 1);
  }
  return std::ranges::count(shape, 0U) > 0 ? 0 : static_cast<std::size_t>(elements);
}

bool is_finite_and_not_negative(double value) { return value >= 0 && std::isfinite(value); }

std::string_view kind_name(unsigned kind) {
  constexpr std::array<std::string_view, 4> kNames{"none", "error", "dgc", "unknown"};
  return kNames[std::min(kind, 3U)];
}

float largest_of(std::span<const float> values) {
  return std::bit_cast<float>(largest_magnitude_bits(values));
}

/// The momentum's factor is below 1, so bounds on the magnitudes in the gradient and in the state
/// rule an overflow out for most gradients.
bool cannot_overflow(double in_gradient, const Factors& factors, float in_state) {
  constexpr double kSafe = std::numeric_limits<float>::max() / 2;
  const double added = 2 * double{factors.gradient} * in_gradient;
  return added + (double{factors.residual} + 1) * double{in_state} <= kSafe;
}

/// No element exceeds the norm, so a known norm saves a look at the elements.
bool is_small_by_norm(const Gradient& gradient, const Factors& factors, float in_state) {
  return gradient.squares && cannot_overflow(std::sqrt(*gradient.squares), factors, in_state);
}

/// An array of zeros stays empty.
StateArray read_array(ByteReader& in, const char* field, std::size_t n, std::size_t padded) {
  StateArray array;
  for (std::size_t at = 0; at < n; at += Feedback::kBlockValues) {
    const auto block = read_floats(in, field, std::min(Feedback::kBlockValues, n - at));
    if (array.empty() && largest_of(block) == 0) continue;
    array.create(padded);
    std::ranges::copy(block, &array.values()[at]);
  }
  return array;
}

void write_array(std::span<const float> array, std::size_t n, const ByteSink& sink) {
  static constexpr std::array<float, 4096> kZeros{};
  sink(bytes_of(array));
  for (std::size_t at = array.size(); at < n; at += kZeros.size())
    sink(bytes_of(std::span(kZeros.data(), std::min(kZeros.size(), n - at))));
}

}  // namespace

void check_options(const FeedbackOptions& options) {
  if (options.kind > FeedbackKind::dgc)
    fail(kInvalid, "feedback: kind {} is not one of none, error, dgc",
         static_cast<int>(options.kind));
  if (!is_finite_and_not_negative(options.decay) || options.decay > 1)
    fail(kInvalid, "feedback: decay must be 0 to 1, not {}", options.decay);
  if (!is_finite_and_not_negative(options.momentum) || options.momentum >= 1)
    fail(kInvalid, "feedback: momentum must be at least 0 and below 1, not {}", options.momentum);
  if (!is_finite_and_not_negative(options.clip_norm))
    fail(kInvalid, "feedback: clip_norm must be 0 (none) or more, not {}", options.clip_norm);
  if (options.world == 0) fail(kInvalid, "feedback: world must be at least 1");
}

double clip_limit(const FeedbackOptions& options) noexcept {
  // The paper bounds a rank's term of the mean, the gradient over `world`, by clip / sqrt(world).
  return options.clip_norm * std::sqrt(static_cast<double>(options.world));
}

float clip_factor(const FeedbackOptions& options, double norm) noexcept {
  const double limit = clip_limit(options);
  return limit > 0 && norm > limit && std::isfinite(norm) ? static_cast<float>(limit / norm) : 1;
}

Feedback::Feedback(const FeedbackOptions& options, std::string name,
                   std::vector<std::uint64_t> shape)
    : options_(options),
      name_(std::move(name)),
      shape_(std::move(shape)),
      elements_(count_elements(name_, shape_)) {
  check_options(options_);
}

Factors Feedback::factors(const StepOptions& step) const noexcept {
  Factors factors{
      .residual = step.learning_rate_ratio * (adjustment_.accumulates ? 1 : options_.decay),
      .nesterov = options_.nesterov || adjustment_.nesterov,
      .accumulates = adjustment_.accumulates,
  };
  if (options_.kind == FeedbackKind::error) return factors;
  const float momentum = adjustment_.momentum.value_or(options_.momentum);
  const float horizon = 1 / (1 - momentum);
  // With less than a third, learning rates that dense training tolerates can diverge.
  const float shortened = std::max({horizon - step.delay, horizon / 3, 1.0F});
  factors.gradient = horizon / shortened;
  factors.momentum = step.delay > 0 ? 1 - (1 / shortened) : momentum;
  return factors;
}

bool Feedback::needs_momentum() const noexcept {
  if (options_.kind != FeedbackKind::dgc) return false;
  return adjustment_.momentum ? *adjustment_.momentum > 0
                              : options_.momentum > 0 || options_.takes_momentum;
}

Feedback::Places Feedback::place_on(const std::shared_ptr<DeviceMemory>& memory) {
  is_edited_ = true;
  if (!needs_momentum()) momentum_ = StateArray();
  return {
      .residual = residual_.place_on(memory, padded()),
      .momentum = needs_momentum() ? momentum_.place_on(memory, padded()) : 0,
  };
}

Factors Feedback::prepare(const Gradient& gradient, std::size_t first, const StepOptions& step) {
  if (first > elements_ || size_of(gradient) > elements_ - first)
    fail(kInvalid, "feedback of '{}': a gradient up to element {}, but the parameter has {}", name_,
         first + size_of(gradient), elements_);
  if (!is_finite_and_not_negative(step.learning_rate_ratio))
    fail(kInvalid, "feedback of '{}': learning_rate_ratio must be finite and at least 0, not {}",
         name_, step.learning_rate_ratio);
  if (!is_finite_and_not_negative(step.gradient_norm.value_or(0)))
    fail(kInvalid, "feedback of '{}': gradient_norm must be finite and at least 0, not {}", name_,
         step.gradient_norm.value_or(0));
  const bool is_dgc = options_.kind == FeedbackKind::dgc;
  residual_.create(padded());
  if (needs_momentum()) {
    momentum_.create(padded());
  } else {
    momentum_ = StateArray();
  }
  if (std::exchange(is_edited_, false))
    largest_ = std::max(largest_of(residual_.values()), largest_of(momentum_.values()));

  Factors result = factors(step);
  if (!is_dgc || options_.clip_norm == 0) return result;
  const double norm = step.gradient_norm ? *step.gradient_norm : std::sqrt(squared_norm(gradient));
  result.gradient *= clip_factor(options_, norm);
  if (!std::isfinite(norm)) result.gradient = std::numeric_limits<float>::quiet_NaN();
  return result;
}

Arrays Feedback::arrays(std::span<float> maxima, std::span<std::uint8_t> spent) {
  return {
      .residual = residual_.values().data(),
      .momentum = momentum_.empty() ? nullptr : momentum_.values().data(),
      .maxima = maxima.empty() ? nullptr : maxima.data(),
      .spent = spent.empty() ? nullptr : spent.data(),
  };
}

bool Feedback::is_safe(const Gradient& block, std::size_t first, const Factors& factors,
                       float largest) {
  if (is_small_by_norm(block, factors, largest)) return true;
  const double magnitude = largest_magnitude(block);
  if (cannot_overflow(magnitude, factors, largest)) return true;
  return std::isfinite(double{factors.gradient} * magnitude) &&
         update_is_finite(block, first, factors, arrays());
}

bool Feedback::can_add(const Gradient& gradient, const StepOptions& step) {
  const Factors factors = prepare(gradient, 0, step);
  return is_safe(gradient, 0, factors, largest_);
}

bool Feedback::add(const Gradient& gradient, std::size_t first, const StepOptions& step,
                   std::span<float> maxima, std::span<std::uint8_t> spent) {
  const Factors factors = prepare(gradient, first, step);
  const float largest = largest_;
  const bool is_small = is_small_by_norm(gradient, factors, largest);
  const Arrays own = arrays(maxima, spent);
  // Blocks are counted from the start of the tensor, so that they do not depend on the threads.
  const std::size_t origin = first - first % kBlockValues;
  const std::size_t n = size_of(gradient);
  std::atomic<bool> is_finite = true;
  split_range(first + n - origin, kBlockValues, threads_for(n),
              [&](std::size_t from, std::size_t to, std::size_t /*part*/) {
                for (std::size_t block = origin + from; block < origin + to;
                     block += kBlockValues) {
                  const std::size_t at = std::max(block, first);
                  const std::size_t end = std::min(block + kBlockValues, origin + to);
                  const Gradient values = range_of(gradient, at - first, end - at);
                  if (is_small || is_safe(values, at, factors, largest)) {
                    raise_atomically(largest_, update(values, at, factors, own));
                  } else {
                    is_finite = false;
                  }
                }
              });
  return is_finite;
}

void Feedback::subtract(std::size_t first, std::span<const float> decoded) {
  if (residual_.empty()) return;
  const std::span<float> values = residual_.values().subspan(first, decoded.size());
  const std::int32_t largest = simd::dispatch([=] {
    std::int32_t bits = 0;
    for (std::size_t at = 0; at < values.size(); at += kGroupValues) {
      fetch_ahead(&values[at], kGroupValues * sizeof(float), 8192);
      for (std::size_t i = at; i < std::min(at + kGroupValues, values.size()); ++i)
        bits = std::max(bits, magnitude_bits(values[i] -= decoded[i]));
    }
    return bits;
  });
  raise_atomically(largest_, std::bit_cast<float>(largest));
}

void Feedback::subtract(std::span<const std::uint32_t> indices, std::span<const float> decoded,
                        bool masks) {
  constexpr std::size_t kAhead = 24;
  if (residual_.empty()) return;
  masks = masks && !momentum_.empty();
  const std::span<float> residuals = residual_.values();
  const std::span<float> momenta = momentum_.values();
  split_accesses(indices.size(), [&](std::size_t first, std::size_t n) {
    float largest = 0;
    for (std::size_t k = first; k < first + n; ++k) {
      const std::uint32_t later = indices[std::min(k + kAhead, first + n - 1)];
      __builtin_prefetch(&residuals[later]);
      if (masks) __builtin_prefetch(&momenta[later]);
      largest = std::max(largest, std::fabs(residuals[indices[k]] -= decoded[k]));
      if (masks) momenta[indices[k]] = 0;
    }
    raise_atomically(largest_, largest);
  });
}

StateArray& Feedback::writable_residual() {
  is_edited_ = true;
  if (options_.kind != FeedbackKind::none) residual_.create(padded());
  return residual_;
}

StateArray& Feedback::writable_momentum() {
  is_edited_ = true;
  if (options_.kind == FeedbackKind::dgc) momentum_.create(padded());
  return momentum_;
}

void Feedback::copy_arrays(const Feedback& from) {
  residual_ = from.residual_;
  momentum_ = from.momentum_;
  is_edited_ = from.is_edited_;
  largest_ = from.largest_;
}

// The bytes are the version, the kind, the number of dimensions and their lengths as varints, and
// then the residual and the momentum in f32, as far as the kind has them. Version 2 is DGC's state
// without the momentum, which is zero.
void Feedback::save(const ByteSink& sink) const {
  const bool is_dgc = options_.kind == FeedbackKind::dgc;
  const bool has_momentum = !momentum_.is_zero();
  Bytes bytes;
  ByteWriter out(bytes);
  out.u8(is_dgc && !has_momentum ? kVersionWithoutMomentum : kVersion);
  out.u8(static_cast<std::uint8_t>(options_.kind));
  out.varint(shape_.size());
  for (const std::uint64_t length : shape_) out.varint(length);
  sink(bytes);
  if (options_.kind != FeedbackKind::none) write_array(residual(), elements_, sink);
  if (has_momentum) write_array(momentum(), elements_, sink);
}

void Feedback::load(ByteSpan bytes) {
  ByteReader in(bytes);
  const unsigned version = in.u8("feedback state, version");
  if (version != kVersion && version != kVersionWithoutMomentum)
    fail(ErrorKind::unsupported, "feedback state of '{}': version {}, this build reads {} and {}",
         name_, version, kVersion, kVersionWithoutMomentum);
  const auto own_kind = static_cast<unsigned>(options_.kind);
  if (const unsigned kind = in.u8("feedback state, kind"); kind != own_kind)
    fail(kInvalid,
         "feedback state of '{}': saved with feedback {}, this run uses {}; resume with the method "
         "of the checkpoint, or start without its feedback state",
         name_, kind_name(kind), kind_name(own_kind));
  std::vector<std::uint64_t> shape(in.count("feedback state, dimensions", kMaxDimensions));
  for (std::uint64_t& length : shape) length = in.varint("feedback state, shape");
  if (shape != shape_)
    fail(kInvalid, "feedback state of '{}': saved for shape [{}], the parameter has shape [{}]",
         name_, joined(shape, ", "), joined(shape_, ", "));
  const auto read = [&](const char* field, bool is_saved) {
    return read_array(in, field, is_saved ? elements_ : 0, padded());
  };
  StateArray residual = read("feedback state, error", options_.kind != FeedbackKind::none);
  const bool has_momentum = options_.kind == FeedbackKind::dgc && version == kVersion;
  StateArray momentum = read("feedback state, momentum", has_momentum);
  in.expect_end("feedback state");
  residual_ = std::move(residual);
  momentum_ = std::move(momentum);
  is_edited_ = true;
}

}  // namespace gradwire::feedback
