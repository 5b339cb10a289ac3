#include "lossy/coder/coder.h"

#include <algorithm>
#include <bit>
#include <cmath>
#include <limits>

#include "base/fail.h"
#include "base/hash.h"
#include "base/numeric/magnitude.h"
#include "base/simd/simd.h"
#include "base/threads/split.h"
#include "lossy/codec/elements.h"
#include "lossy/coder/team.h"

namespace gradwire::lossy {
namespace {

using feedback::FeedbackKind;

feedback::FeedbackOptions feedback_of(const Pipeline& pipeline, unsigned world,
                                      std::span<const std::uint64_t> shape) {
  feedback::FeedbackOptions options = pipeline.feedback;
  options.world = world;
  if (pipeline.is_dense(shape)) options.kind = FeedbackKind::none;
  // Under `min_count` elements are sent so often that masking would remove most of their momentum.
  double kept = pipeline.keep.value_or(1);
  for (const std::uint64_t dim : shape) kept *= static_cast<double>(dim);
  if (kept < static_cast<double>(pipeline.min_count)) options.mask = false;
  return options;
}

/// A sign cannot be zero. If zeros were all positive, weights without a gradient would drift.
std::span<const float> break_ties(std::span<const float> values, std::uint64_t seed,
                                  std::vector<float>& out) {
  if (largest_magnitude_bits(values) == 0) return values;  // the scale is 0
  constexpr float kTiny = std::numeric_limits<float>::min();
  const RandomKey key(seed, 0);
  out.resize(values.size());
  simd::dispatch([&, key] {
    for (std::size_t i = 0; i < values.size(); ++i) {
      const float tie =
          std::copysign(kTiny, random_unit(key, static_cast<std::uint32_t>(i)) - 0.5F);
      out[i] = values[i] + tie;
    }
  });
  return out;
}

void multiply(float* values, std::size_t n, float factor) noexcept {
  for (std::size_t i = 0; i < n; ++i) values[i] *= factor;
}

/// Draws of means are others than those of gradients.
constexpr std::uint64_t kMeans = 0x6d65616e73;

/// Calls `use(begin, end, is_owned)` for runs that cover n elements. `owned` is ascending.
template <typename Use>
void for_each_run(std::span<const TensorCoder::Range> owned, std::size_t n, const Use& use) {
  std::size_t at = 0;
  for (const TensorCoder::Range& part : owned) {
    use(at, part.first, false);
    at = part.first + part.n;
    use(part.first, at, true);
  }
  use(at, n, false);
}

constexpr std::uint8_t kVersion = 1;

void write_floats(std::span<const float> values, const ByteSink& sink) {
  sink_varint(values.size(), sink);
  sink(bytes_of(values));
}

/// None, or as many as the tensor has.
std::vector<float> read_buffer(ByteReader& in, const char* field, std::size_t wanted) {
  const std::size_t count = static_cast<std::size_t>(in.varint(field));
  if (count != 0 && count != wanted)
    fail(ErrorKind::invalid_argument, "{}: {} values in the state, the tensor has {}", field, count,
         wanted);
  return read_floats(in, field, count);
}

SidcoState read_sidco(ByteReader& in) {
  constexpr std::uint64_t kMost = 64;  // stages halve, at least, what is left of 2^64 values
  SidcoState state;
  state.stages = static_cast<unsigned>(in.count("stages", kMost));
  state.steps = static_cast<unsigned>(in.count("steps", kMost));
  state.ratio_sum = std::bit_cast<double>(in.u64("ratio_sum"));
  state.correction = std::bit_cast<double>(in.u64("correction"));
  if (!(state.ratio_sum >= 0 && std::isfinite(state.ratio_sum) && state.correction > 0 &&
        std::isfinite(state.correction)))
    fail(ErrorKind::corrupt, "sidco: a ratio of {} and a correction of {} in the state",
         state.ratio_sum, state.correction);
  return state;
}

}  // namespace

TensorCoder::TensorCoder(const Pipeline& pipeline, std::string name,
                         std::vector<std::uint64_t> shape, unsigned rank, unsigned world,
                         std::unique_ptr<TensorState> method_state)
    : pipeline_(pipeline),
      name_(std::move(name)),
      shape_(std::move(shape)),
      rank_(rank),
      world_(world),
      name_hash_(hash64(bytes_of(name_))),
      feedback_(feedback_of(pipeline, world, shape_), name_, shape_),
      method_state_(std::move(method_state)) {}

TensorCoder TensorCoder::clone() const {
  TensorCoder copy(*this);
  if (method_state_) copy.method_state_ = method_state_->clone();
  return copy;
}

bool TensorCoder::is_dense(std::uint64_t step) const noexcept {
  return pipeline_.is_dense_step(step) || pipeline_.is_dense(shape_);
}

std::uint64_t TensorCoder::seed_of(std::uint64_t step, bool shared) const noexcept {
  const std::uint64_t common = splitmix(name_hash_ ^ splitmix(step));
  return shared ? common : splitmix(common + 1 + rank_);
}

void TensorCoder::refuse(std::span<const float> gradient, std::size_t first) const {
  const auto found = std::ranges::find_if(gradient, [](float v) { return !std::isfinite(v); });
  if (found == gradient.end())
    fail(ErrorKind::invalid_argument,
         "{}: the sum of the gradient and the error-feedback residual overflows", name_);
  fail(ErrorKind::invalid_argument, "{}: element {} of the gradient is {}{}", name_,
       static_cast<std::ptrdiff_t>(first) + (found - gradient.begin()), *found,
       pipeline_.has_nan_option ? "; nan=pass sends such tensors losslessly" : "");
}

void TensorCoder::select_elements(std::span<const float> values, const CoderStep& step,
                                  CoderMemory& memory) {
  if (!pipeline_.select) return;
  rescaled_.clear();
  pipeline_.select({values, asked(step), seed_of(step.step, pipeline_.drawn), &sidco_,
                    &memory.select, &rescaled_, shape_},
                   sent_);
}

std::span<const float> TensorCoder::chosen_values(std::span<const float> values,
                                                  CoderMemory& memory) const {
  if (!pipeline_.select) return values;
  if (!rescaled_.empty()) return rescaled_;
  memory.gathered.resize(sent_.size());
  split_accesses(sent_.size(), [&](std::size_t first, std::size_t n) {
    for (std::size_t i = first; i < first + n; ++i) memory.gathered[i] = values[sent_[i]];
  });
  if (pipeline_.scaled && !sent_.empty())
    simd::dispatch([&] {
      multiply(memory.gathered.data(), sent_.size(),
               static_cast<float>(static_cast<double>(values.size()) /
                                  static_cast<double>(sent_.size())));
    });
  return memory.gathered;
}

BodyBytes encode_exact(std::span<const float> gradient, std::span<const std::uint64_t> shape,
                       DType dtype, frame::BodyEnd end, CoderMemory& memory, Bytes& out) {
  memory.coded.symbols.resize(gradient.size() * element_size(dtype));
  from_floats(gradient, dtype, memory.coded.symbols);
  CompressOptions options;
  options.checksum = end != frame::BodyEnd::none && end != frame::BodyEnd::bare;
  const std::size_t before = out.size();
  lossless::encode_tensor({dtype, shape, memory.coded.symbols}, options, true, memory.exact, out);
  const std::uint64_t bytes = out.size() - before;
  return {
      .elements = gradient.size(), .selected = gradient.size(), .values = bytes, .whole = bytes};
}

BodyBytes TensorCoder::encode(std::span<const float> gradient, DType dtype, const CoderStep& step,
                              frame::BodyEnd end, CoderMemory& memory, Bytes& out) {
  commit();
  if (is_dense(step.step)) return encode_exact(gradient, shape_, dtype, end, memory, out);
  const auto values = feedback_.before(gradient, facts_of(step));
  if (!values) {
    if (pipeline_.non_finite == NonFinite::refuse) refuse(gradient, 0);
    return encode_exact(gradient, shape_, dtype, end, memory, out);
  }
  select_and_code(*values, step, memory);
  const bool all = !pipeline_.select;
  Outline outline{.dtype = dtype, .dims = shape_, .link_bytes_per_s = step.link_bytes_per_s};
  if (!all) {
    outline.selection = pipeline_.drawn ? Selection::drawn : Selection::gaps;
    outline.indices = sent_;
    outline.seed = seed_of(step.step, true);
  }
  const BodyBytes bytes = (all ? write_whole_body : write_body)(outline, memory.coded, end,
                                                                out.size(), memory.body, out);
  if (!has_feedback()) return bytes;
  if (all) {
    note_all_sent(memory.coded);
    return bytes;
  }
  note_some_sent(memory.coded);
  return bytes;
}

std::span<const float> TensorCoder::select_rounded(std::span<const float> gradient,
                                                   const CoderStep& step, CoderMemory& memory) {
  select_and_code(take(gradient, step), step, memory);
  note_some_sent(memory.coded);
  return values_;
}

void TensorCoder::select_and_code(std::span<const float> values, const CoderStep& step,
                                  CoderMemory& memory) {
  select_elements(values, step, memory);
  std::span<const float> chosen = chosen_values(values, memory);
  if (pipeline_.random_ties)
    chosen = break_ties(chosen, seed_of(step.step, false), memory.gathered);
  if (!code_values(chosen, pipeline_.values, {seed_of(step.step, false), 0}, memory.codes,
                   memory.coded))
    refuse(chosen, 0);
}

void TensorCoder::note_some_sent(const Coded& coded) {
  values_.resize(sent_.size());
  restore_values(coded.rule, coded.symbols, coded.scales, values_);
  if (has_feedback()) pending_ = Pending::some;
}

void TensorCoder::note_all_sent(const Coded& coded) {
  note_sent(0, {});
  split_elements(elements(), [&](std::size_t first, std::size_t n) {
    float block[kCacheBlock];
    for (std::size_t at = first; at < first + n; at += kCacheBlock) {
      const auto decoded = std::span(block).first(std::min(kCacheBlock, first + n - at));
      restore_range(coded.rule, {coded.symbols}, coded.scales, at, decoded);
      feedback_.stage(at, decoded);
    }
  });
}

std::size_t TensorCoder::asked(const CoderStep& step) const noexcept {
  if (!pipeline_.select) return elements();
  if (!pipeline_.keep) return sent_.size();  // no number is asked for
  if (step.keep) return count_for_keep(*step.keep, elements());
  return pipeline_.count_for(pipeline_.keep_at(step.step), elements());
}

double TensorCoder::delay(const CoderStep& step) const noexcept {
  if (is_dense(step.step) || !has_feedback()) return 0;
  double steps = pipeline_.delay;
  if (pipeline_.keep)
    steps = (static_cast<double>(elements()) / static_cast<double>(asked(step))) - 1;
  // Random gaps are geometric, and the one that a gradient falls into is twice as long on average.
  if (pipeline_.drawn) steps *= 2;
  if (const double decay = pipeline_.feedback.decay; decay < 1)
    steps = std::min(steps, decay / (1 - decay));
  return std::min(steps, static_cast<double>(step.step - pipeline_.start));
}

feedback::StepFacts TensorCoder::facts_of(const CoderStep& step) const noexcept {
  feedback::StepFacts facts = step.facts;
  if (pipeline_.on_delay == OnDelay::compensate) facts.delay = static_cast<float>(delay(step));
  return facts;
}

void TensorCoder::commit() {
  if (pending_ == Pending::all) feedback_.commit_staged();
  if (method_state_) method_state_->commit(feedback_);
  if (pending_ == Pending::some) feedback_.after(sent_, values_);
  if (!server_pending_.empty()) server_error_.resize(elements(), 0.0F);
  const float* error = next_server_error_.data();
  for (const Range& part : server_pending_) {
    std::copy_n(error, part.n, &server_error_[part.first]);
    error += part.n;
  }
  if (!next_momentum_.empty()) dense_momentum_.swap(next_momentum_);
  discard();
}

void TensorCoder::discard() noexcept {
  pending_ = Pending::nothing;
  server_pending_.clear();
  next_server_error_.clear();
  if (method_state_) method_state_->discard();
  next_momentum_.clear();
}

void TensorCoder::finish_dense(std::span<float> mean) {
  const feedback::MomentumStep step = feedback_.factors();
  const float m = step.momentum;
  if (pipeline_.feedback.kind != FeedbackKind::dgc || m == 0) return;
  dense_momentum_.resize(mean.size(), 0.0F);
  next_momentum_.resize(mean.size());
  const float decay = step.accumulates ? 1 : m;
  for (std::size_t i = 0; i < mean.size(); ++i) {
    const float u = decay * dense_momentum_[i] + mean[i];
    next_momentum_[i] = std::isfinite(u) ? u : dense_momentum_[i];
    const float unsent = step.accumulates ? mean[i] : u;
    mean[i] = step.nesterov ? m * unsent + mean[i] : unsent;
  }
}

float TensorCoder::error_ratio(const CoderStep& step) const noexcept {
  return feedback_.factors(step.facts).keep;
}

void TensorCoder::begin_parts(std::span<const float> gradient, const CoderStep& step,
                              std::span<const Range> owned, CoderMemory& memory) {
  commit();
  goes_exactly_ = false;
  if (is_dense(step.step) || !has_feedback()) return;
  if (!server_error_.empty()) {
    // Owners change when buckets are rebuilt. The error of a mean that this rank no longer owns
    // joins its own gradient, times `world` because that is averaged.
    const float factor = static_cast<float>(world_) * error_ratio(step);
    if (memory.sum.size() < elements()) memory.sum.resize(elements());
    for_each_run(owned, elements(), [&, factor](std::size_t begin, std::size_t end, bool is_owned) {
      for (std::size_t i = begin; i < end; ++i)
        memory.sum[i] = gradient[i] + factor * (is_owned ? 0.0F : server_error_[i]);
    });
    gradient = std::span(memory.sum).first(elements());
  }
  goes_exactly_ = !feedback_.before(gradient, facts_of(step));
  if (goes_exactly_ && pipeline_.non_finite == NonFinite::refuse) refuse(gradient, 0);
  if (goes_exactly_) return;
  note_sent(0, {});  // so that the parts only have to stage their errors
  if (server_error_.empty()) return;
  for_each_run(owned, elements(), [&](std::size_t begin, std::size_t end, bool is_owned) {
    if (!is_owned) std::fill_n(server_error_.data() + begin, end - begin, 0.0F);
  });
}

std::optional<Rotation> TensorCoder::rotation_of(const Range& part, const CoderStep& step) const {
  if (pipeline_.rotation == 0 || is_dense(step.step)) return std::nullopt;
  return Rotation{PowerBlocks(part.n, pipeline_.rotation), seed_of(step.step, true)};
}

/// The values to code of a part. Those that are not finite stay as they are, to be found.
std::span<const float> TensorCoder::rotate_part(const Range& part, const CoderStep& step,
                                                std::span<const float> values,
                                                CoderMemory& memory) const {
  const std::optional<Rotation> rotation = rotation_of(part, step);
  if (!rotation) return values;
  const std::uint32_t largest = largest_magnitude_bits(values);
  if (largest >= kInfinityBits) return values;
  if (largest > std::bit_cast<std::uint32_t>(kMostRotated))
    fail(ErrorKind::invalid_argument, "{}: values above 2^104 cannot be rotated", name_);
  rotate(values, *rotation, memory.gathered);
  return memory.gathered;
}

/// What receivers make of the part that was coded last.
std::span<const float> TensorCoder::restore_part(const Range& part, const CoderStep& step,
                                                 CoderMemory& memory) const {
  const Coded& coded = memory.coded;
  const std::optional<Rotation> rotation = rotation_of(part, step);
  memory.gathered.resize(rotation ? rotation->blocks.padded() : part.n);
  restore_values(coded.rule, coded.symbols, coded.scales, memory.gathered);
  if (rotation) rotate_back(memory.gathered, *rotation);
  return memory.gathered;
}

BodyBytes TensorCoder::write_part(const Range& part, DType dtype, const CoderStep& step,
                                  std::uint64_t seed, std::span<const float> values,
                                  CoderMemory& memory, Bytes& out) {
  const std::span<const float> sent =
      pipeline_.random_ties ? break_ties(values, splitmix(seed + part.first), memory.gathered)
                            : rotate_part(part, step, values, memory);
  const std::uint64_t n = sent.size();
  if (!code_values(sent, pipeline_.values, {seed, part.first}, memory.codes, memory.coded)) {
    if (pipeline_.non_finite == NonFinite::refuse) refuse(values, part.first);
    return encode_exact(values, {&n, 1}, dtype, frame::BodyEnd::none, memory, out);
  }
  const Outline outline{.dtype = dtype, .dims = {&n, 1}, .link_bytes_per_s = step.link_bytes_per_s};
  return write_whole_body(outline, memory.coded, frame::BodyEnd::none, out.size(), memory.body,
                          out);
}

BodyBytes TensorCoder::encode_part(const Range& part, std::span<const float> gradient, DType dtype,
                                   const CoderStep& step, CoderMemory& memory, Bytes& out) {
  const std::uint64_t n = part.n;
  if (is_dense(step.step) || goes_exactly_)
    return encode_exact(gradient, {&n, 1}, dtype, frame::BodyEnd::none, memory, out);
  BodyBytes bytes =
      write_part(part, dtype, step, seed_of(step.step, false), values(part, gradient), memory, out);
  bytes.elements = bytes.selected = n;  // without padding
  if (!has_feedback()) return bytes;
  feedback_.stage(part.first, restore_part(part, step, memory));
  return bytes;
}

BodyBytes TensorCoder::encode_mean(const Range& part, std::span<const float> mean, DType dtype,
                                   const CoderStep& step, CoderMemory& memory, Bytes& out) {
  const std::uint64_t n = part.n;
  if (is_dense(step.step))
    return encode_exact(mean, {&n, 1}, dtype, frame::BodyEnd::none, memory, out);
  const std::uint64_t seed = seed_of(step.step, false) ^ kMeans;
  if (!pipeline_.server_feedback) return write_part(part, dtype, step, seed, mean, memory, out);
  std::vector<float>& values = memory.decoded.values;
  values.assign(mean.begin(), mean.end());
  const float ratio = error_ratio(step);
  if (!server_error_.empty())
    for (std::size_t i = 0; i < part.n; ++i) values[i] += ratio * server_error_[part.first + i];
  if (!all_finite(values)) return write_part(part, dtype, step, seed, mean, memory, out);
  const BodyBytes bytes = write_part(part, dtype, step, seed, values, memory, out);
  const std::span<const float> sent = restore_part(part, step, memory);
  for (std::size_t i = 0; i < part.n; ++i) values[i] -= sent[i];
  std::unique_lock<std::mutex> lock;
  if (memory.team != nullptr) lock = std::unique_lock(memory.team->mutex());
  next_server_error_.insert(next_server_error_.end(), values.begin(), values.end());
  server_pending_.push_back(part);
  return bytes;
}

void TensorCoder::begin_taking(std::span<const float> gradient, const CoderStep& step) {
  commit();
  if (!feedback_.begin(gradient, facts_of(step))) refuse(gradient, 0);
}

std::span<const float> TensorCoder::take(std::span<const float> gradient, const CoderStep& step) {
  begin_taking(gradient, step);
  return feedback_.add(0, gradient);
}

std::span<const std::uint32_t> TensorCoder::choose(std::span<const float> values,
                                                   const CoderStep& step, CoderMemory& memory) {
  select_elements(values, step, memory);
  return sent_;
}

void TensorCoder::note_sent(std::size_t first, std::span<const float> decoded) {
  feedback_.stage(first, decoded);
  pending_ = Pending::all;
}

void TensorCoder::note_chosen_sent(std::span<const float> decoded) {
  if (!has_feedback()) return;
  values_.assign(decoded.begin(), decoded.end());
  pending_ = Pending::some;
}

Bytes TensorCoder::save() const {
  return source_bytes([this](const ByteSink& sink) { save(sink); });
}

void TensorCoder::save(const ByteSink& sink) const {
  if (pending_ != Pending::nothing || !server_pending_.empty() ||
      (method_state_ && method_state_->is_pending()) || !next_momentum_.empty()) {
    TensorCoder committed = clone();
    committed.commit();
    committed.save(sink);
    return;
  }
  sink(ByteSpan(&kVersion, 1));
  sink_sized([this](const ByteSink& inner) { feedback_.save(inner); }, sink);
  Bytes bytes;
  ByteWriter out(bytes);
  out.varint(sidco_.stages);
  out.varint(sidco_.steps);
  out.u64(std::bit_cast<std::uint64_t>(sidco_.ratio_sum));
  out.u64(std::bit_cast<std::uint64_t>(sidco_.correction));
  sink(bytes);
  write_floats(dense_momentum_, sink);
  write_floats(server_error_, sink);
  sink_sized(method_state_ ? method_state_->save() : Bytes(), sink);
}

void TensorCoder::load(ByteSpan bytes) {
  ByteReader in(bytes);
  const unsigned version = in.u8("version");
  if (version != kVersion)
    fail(ErrorKind::unsupported, "{}: state has version {}, this build reads {}", name_, version,
         kVersion);
  TensorCoder fresh(pipeline_, name_, shape_, rank_, world_,
                    method_state_ ? method_state_->clone() : nullptr);
  fresh.discard();
  fresh.feedback_.load(in.bytes("feedback", static_cast<std::size_t>(in.varint("feedback"))));
  fresh.sidco_ = read_sidco(in);
  fresh.dense_momentum_ = read_buffer(in, "momentum", elements());
  fresh.server_error_ = read_buffer(in, "server error", elements());
  const ByteSpan own =
      in.bytes("method state", static_cast<std::size_t>(in.varint("method state")));
  if (fresh.method_state_) fresh.method_state_->load(own);
  in.expect_end("state");
  *this = std::move(fresh);
}

void TensorCoder::set_stages(const Pipeline& from) {
  commit();
  pipeline_.select = from.select;
  pipeline_.keep = from.keep;
  pipeline_.values = from.values;
  pipeline_.on_delay = from.on_delay;
  pipeline_.delay = from.delay;
}

void TensorCoder::copy_state(const TensorCoder& from) {
  feedback_.copy_state(from.feedback_);
  sidco_ = from.sidco_;
  dense_momentum_ = from.dense_momentum_;
  server_error_ = from.server_error_;
  if (from.method_state_) method_state_ = from.method_state_->clone();
}

std::span<const float> TensorCoder::array(LossyArray kind) const noexcept {
  if (kind == LossyArray::residual) return feedback_.error();
  if (kind == LossyArray::momentum) return feedback_.momentum();
  return kind == LossyArray::mean_residual ? server_error_ : dense_momentum_;
}

std::span<float> TensorCoder::writable_array(LossyArray kind) {
  if (kind == LossyArray::residual) return feedback_.writable_error();
  if (kind == LossyArray::momentum) return feedback_.writable_momentum();
  if (kind == LossyArray::mean_residual) {
    if (pipeline_.server_feedback && !is_exact()) server_error_.resize(elements(), 0.0F);
    return server_error_;
  }
  if (pipeline_.feedback.kind == FeedbackKind::dgc) dense_momentum_.resize(elements(), 0.0F);
  return dense_momentum_;
}

void TensorCoder::inherit(std::span<const TensorCoder> old) {
  std::vector<const feedback::Feedback*> parts;
  server_error_.clear();
  for (const TensorCoder& coder : old) {
    parts.push_back(&coder.feedback_);
    if (coder.server_error_.empty()) continue;
    server_error_.resize(elements(), 0.0F);  // begin_parts passes on what this rank does not own
    for (std::size_t i = 0; i < elements(); ++i) server_error_[i] += coder.server_error_[i];
  }
  feedback_.copy_state(old.empty() ? feedback::Feedback(feedback_.options(), name_, shape_)
                                   : feedback::Feedback::merge(parts, 1, 0));
}

}  // namespace gradwire::lossy
