#include "feedback/feedback.h"

#include <algorithm>
#include <bit>
#include <cmath>
#include <limits>

#include "base/fail.h"
#include "base/numeric/magnitude.h"
#include "base/threads/split.h"

namespace gradwire::feedback {
namespace {

constexpr auto kInvalid = ErrorKind::invalid_argument;

/// Elements of a shape whose f32 buffer has a size.
std::size_t count_elements(const std::string& name, std::span<const std::uint64_t> shape) {
  constexpr std::uint64_t kMost = std::numeric_limits<std::ptrdiff_t>::max() / sizeof(float);
  if (shape.size() > kMaxDimensions)
    fail(ErrorKind::limit, "feedback of '{}': {} dimensions, at most {} allowed", name,
         shape.size(), kMaxDimensions);
  const bool is_empty = std::ranges::find(shape, 0u) != shape.end();
  std::uint64_t elements = 1;
  for (const std::uint64_t length : shape) {
    if (length > kMost / elements)
      fail(ErrorKind::limit, "feedback of '{}': the shape has more than {} elements", name, kMost);
    elements *= std::max<std::uint64_t>(length, 1);
  }
  return is_empty ? 0 : static_cast<std::size_t>(elements);
}

bool is_finite_and_not_negative(double value) { return value >= 0 && std::isfinite(value); }

constexpr std::uint8_t kVersion = 1;
constexpr const char* kKindNames[] = {"none", "error", "dgc"};

const char* name_of(std::uint8_t kind) { return kind < 3 ? kKindNames[kind] : "unknown"; }

std::string text_of(std::span<const std::uint64_t> shape) {
  std::string text = "[";
  for (const std::uint64_t length : shape) {
    if (text.size() > 1) text += ", ";
    text += formatted("{}", length);
  }
  return text + "]";
}

std::vector<std::uint64_t> read_shape(ByteReader& reader) {
  std::vector<std::uint64_t> shape(reader.count("feedback state, dimensions", kMaxDimensions));
  for (std::uint64_t& length : shape) length = reader.varint("feedback state, shape");
  return shape;
}

/// buffer += the others' in double; `of` gives a state's buffer.
template <typename BufferOf>
void add_up(std::span<const Feedback* const> states, std::size_t first, std::size_t step,
            const BufferOf& of, std::vector<float>& buffer) {
  for (std::size_t i = 0; i < buffer.size(); ++i) {
    double sum = 0;
    for (std::size_t k = first; k < states.size(); k += step) sum += of(*states[k])[i];
    buffer[i] = static_cast<float>(sum);
  }
}

}  // namespace

void check_options(const FeedbackOptions& options) {
  if (options.kind > FeedbackKind::dgc)
    fail(kInvalid, "feedback: kind {} is not one of none, error, dgc",
         static_cast<int>(options.kind));
  if (!(options.decay >= 0 && options.decay <= 1))
    fail(kInvalid, "feedback: decay must be 0 to 1, not {}", options.decay);
  if (!(options.momentum >= 0 && options.momentum < 1))
    fail(kInvalid, "feedback: momentum must be at least 0 and below 1, not {}", options.momentum);
  if (!is_finite_and_not_negative(options.clip_norm))
    fail(kInvalid, "feedback: clip_norm must be 0 (none) or more, not {}", options.clip_norm);
  if (options.world == 0) fail(kInvalid, "feedback: world must be at least 1");
}

Feedback::Feedback(const FeedbackOptions& options, std::string name,
                   std::vector<std::uint64_t> shape)
    : options_(options), name_(std::move(name)), shape_(std::move(shape)) {
  check_options(options_);
  elements_ = count_elements(name_, shape_);
  if (options_.kind != FeedbackKind::none) error_.resize(elements_);
  if (options_.kind == FeedbackKind::dgc) momentum_.resize(elements_);
}

void Feedback::note_magnitude(std::uint32_t bits) noexcept { raise_atomically(most_, bits); }

void Feedback::check_elements(std::size_t n, const char* what) const {
  if (n != elements_)
    fail(kInvalid, "feedback of '{}': {} of {} elements, the parameter has {}", name_, what, n,
         elements_);
}

void Feedback::check_indices(std::span<const std::uint32_t> indices) const {
  for (const std::uint32_t index : indices)
    if (index >= elements_)
      fail(kInvalid, "feedback of '{}': index {} of a parameter of {} elements", name_, index,
           elements_);
}

float Feedback::clip_factor(std::span<const float> gradient, const StepFacts& facts) const {
  if (options_.clip_norm == 0) return 1;
  const double norm = facts.gradient_norm
                          ? *facts.gradient_norm
                          : std::sqrt(sum_of_squares(gradient.data(), gradient.size()));
  const double most = options_.clip_norm / std::sqrt(static_cast<double>(options_.world));
  return norm > most ? static_cast<float>(most / norm) : 1.0F;
}

/// Most gradients are so far from overflow that their own largest magnitude and that of what is
/// kept tell it: then the errors need not be read.
bool Feedback::sums_are_finite(std::span<const float> gradient) const {
  constexpr double kSafe = std::numeric_limits<float>::max() / 2;
  const double most = double{std::bit_cast<float>(largest_magnitude_bits(gradient))} +
                      double{step_.keep} * double{std::bit_cast<float>(most_)};
  return most <= kSafe ||
         feedback::sums_are_finite(gradient.data(), step_.keep, elements_, error_.data());
}

/// The same shortcut: momentum is at most 1, so |v'| <= keep |v| + |u| + 2 clip |g|.
bool Feedback::momentum_is_finite(std::span<const float> gradient) const {
  constexpr double kSafe = std::numeric_limits<float>::max() / 2;
  const double most =
      2 * double{step_.clip} * double{std::bit_cast<float>(largest_magnitude_bits(gradient))} +
      (double{step_.keep} + 1) * double{std::bit_cast<float>(most_)};
  return most <= kSafe || feedback::momentum_is_finite(gradient.data(), step_, elements_,
                                                       momentum_.data(), error_.data());
}

MomentumStep Feedback::factors(const StepFacts& facts) const noexcept {
  const float momentum = adjustment_.momentum.value_or(options_.momentum);
  const float horizon = 1 / (1 - momentum);
  // With less than a third, learning rates that dense training tolerates can diverge.
  const float shortened = std::max({horizon - facts.delay, horizon / 3, 1.0F});
  return {
      .clip = horizon / shortened,
      .momentum = facts.delay > 0 ? 1 - (1 / shortened) : momentum,
      .keep = facts.learning_rate_ratio * (adjustment_.accumulates ? 1 : options_.decay),
      .nesterov = options_.nesterov || adjustment_.nesterov,
      .accumulates = adjustment_.accumulates,
  };
}

void Feedback::copy_state(const Feedback& from) {
  error_ = from.error_;
  momentum_ = from.momentum_;
  most_ = from.most_;
  is_edited_ = from.is_edited_;
}

std::span<float> Feedback::writable_error() noexcept {
  is_edited_ = true;
  return error_;
}

std::span<float> Feedback::writable_momentum() noexcept {
  is_edited_ = true;
  return momentum_;
}

bool Feedback::begin(std::span<const float> gradient, const StepFacts& facts) {
  check_elements(gradient.size(), "gradient");
  if (!is_finite_and_not_negative(facts.learning_rate_ratio))
    fail(kInvalid, "feedback of '{}': learning_rate_ratio must be finite and at least 0, not {}",
         name_, facts.learning_rate_ratio);
  if (facts.gradient_norm && !is_finite_and_not_negative(*facts.gradient_norm))
    fail(kInvalid, "feedback of '{}': gradient_norm must be finite and at least 0, not {}", name_,
         *facts.gradient_norm);
  staged_count_ = 0;
  if (is_edited_)
    most_ = std::max(largest_magnitude_bits(error_), largest_magnitude_bits(momentum_));
  is_edited_ = false;
  step_ = factors(facts);
  switch (options_.kind) {
    case FeedbackKind::none:
      return all_finite(gradient);
    case FeedbackKind::error:
      return sums_are_finite(gradient);
    case FeedbackKind::dgc:
      step_.clip *= clip_factor(gradient, facts);
      return momentum_is_finite(gradient);
  }
  return false;
}

std::span<const float> Feedback::add(std::size_t first, std::span<const float> gradient) {
  if (options_.kind == FeedbackKind::none) return gradient;
  const std::span<float> error = std::span(error_).subspan(first, gradient.size());
  split_elements(error.size(), [&](std::size_t at, std::size_t n) {
    const float* const from = gradient.data() + at;
    note_magnitude(
        options_.kind == FeedbackKind::error
            ? add_error(from, step_.keep, n, error.data() + at)
            : add_momentum(from, step_, n, momentum_.data() + first + at, error.data() + at));
  });
  return error;
}

std::optional<std::span<const float>> Feedback::before(std::span<const float> gradient,
                                                       const StepFacts& facts) {
  if (!begin(gradient, facts)) return std::nullopt;
  return add(0, gradient);
}

void Feedback::after(std::span<const float> decoded) {
  check_elements(decoded.size(), "decoded values");
  after_range(0, decoded);
}

void Feedback::after_range(std::size_t first, std::span<const float> decoded) {
  if (error_.empty()) return;
  note_magnitude(subtract(decoded.data(), decoded.size(), &error_[first], &error_[first]));
  if (!momentum_.empty() && options_.mask) mask(decoded.data(), decoded.size(), &momentum_[first]);
}

void Feedback::stage(std::size_t first, std::span<const float> decoded) {
  staged_.resize(elements_);
  note_magnitude(subtract(decoded.data(), decoded.size(), &error_[first], &staged_[first]));
  std::atomic_ref(staged_count_).fetch_add(decoded.size(), std::memory_order_relaxed);
}

void Feedback::commit_staged() noexcept {
  if (staged_count_ == elements_) error_.swap(staged_);
  staged_count_ = 0;
}

void Feedback::after(std::span<const std::uint32_t> indices, std::span<const float> decoded) {
  if (indices.size() != decoded.size())
    fail(kInvalid, "feedback of '{}': {} decoded values for {} indices", name_, decoded.size(),
         indices.size());
  check_indices(indices);
  if (error_.empty()) return;
  split_accesses(indices.size(), [&](std::size_t first, std::size_t n) {
    std::uint32_t most = 0;
    for (std::size_t k = first; k < first + n; ++k) {
      float& error = error_[indices[k]];
      error -= decoded[k];
      most = std::max(most, std::bit_cast<std::uint32_t>(std::fabs(error)));
    }
    note_magnitude(most);
    if (!momentum_.empty() && options_.mask)
      for (const std::uint32_t index : indices.subspan(first, n)) momentum_[index] = 0;
  });
}

void Feedback::after(std::span<const std::uint32_t> indices) {
  check_indices(indices);
  if (!error_.empty())
    for (const std::uint32_t index : indices) error_[index] = 0;
  if (!momentum_.empty() && options_.mask)
    for (const std::uint32_t index : indices) momentum_[index] = 0;
}

// Bytes: version (u8, 1), kind (u8), dimensions (varint), lengths (varints), then the buffers of
// the kind, n f32 each: error, momentum.
void Feedback::save(const ByteSink& sink) const {
  Bytes bytes;
  ByteWriter out(bytes);
  out.u8(kVersion);
  out.u8(static_cast<std::uint8_t>(options_.kind));
  out.varint(shape_.size());
  for (const std::uint64_t length : shape_) out.varint(length);
  sink(bytes);
  sink(bytes_of(error_));
  sink(bytes_of(momentum_));
}

Bytes Feedback::save() const {
  return source_bytes([this](const ByteSink& sink) { save(sink); });
}

void Feedback::load(ByteSpan bytes) {
  ByteReader reader(bytes);
  if (const std::uint8_t version = reader.u8("feedback state, version"); version != kVersion)
    fail(ErrorKind::unsupported, "feedback state of '{}': version {}, this build reads {}", name_,
         version, kVersion);
  const std::uint8_t kind = reader.u8("feedback state, kind");
  if (kind != static_cast<std::uint8_t>(options_.kind))
    fail(ErrorKind::invalid_argument,
         "feedback state of '{}': saved with feedback {}, this run uses {}; resume with the method "
         "of the checkpoint, or start without its feedback state",
         name_, name_of(kind), name_of(static_cast<std::uint8_t>(options_.kind)));
  if (const std::vector<std::uint64_t> shape = read_shape(reader); shape != shape_)
    fail(ErrorKind::invalid_argument,
         "feedback state of '{}': saved for shape {}, the parameter has shape {}", name_,
         text_of(shape), text_of(shape_));
  std::vector<float> error = read_floats(reader, "feedback state, error", error_.size());
  std::vector<float> momentum = read_floats(reader, "feedback state, momentum", momentum_.size());
  reader.expect_end("feedback state");
  error_ = std::move(error);
  most_ = std::max(largest_magnitude_bits(error_), largest_magnitude_bits(momentum));
  momentum_ = std::move(momentum);
}

Feedback Feedback::merge(std::span<const Feedback* const> old, unsigned new_world, unsigned rank) {
  if (old.empty()) fail(ErrorKind::invalid_argument, "feedback: no states to merge");
  if (rank >= new_world)
    fail(ErrorKind::invalid_argument, "feedback: rank {} of a world of {}", rank, new_world);
  const Feedback& first = *old[0];
  for (std::size_t k = 1; k < old.size(); ++k)
    if (old[k]->shape_ != first.shape_ || old[k]->options_.kind != first.options_.kind)
      fail(ErrorKind::invalid_argument,
           "feedback of '{}': rank 0 has shape {} and feedback {}, rank {} has shape {} and {}",
           first.name_, text_of(first.shape_),
           name_of(static_cast<std::uint8_t>(first.options_.kind)), k, text_of(old[k]->shape_),
           name_of(static_cast<std::uint8_t>(old[k]->options_.kind)));
  FeedbackOptions options = first.options_;
  options.world = new_world;
  Feedback merged(options, first.name_, first.shape_);
  add_up(old, rank, new_world, [](const Feedback& f) { return f.error(); }, merged.error_);
  merged.most_ = largest_magnitude_bits(merged.error_);
  add_up(old, rank, new_world, [](const Feedback& f) { return f.momentum(); }, merged.momentum_);
  merged.note_magnitude(largest_magnitude_bits(merged.momentum_));
  return merged;
}

}  // namespace gradwire::feedback
