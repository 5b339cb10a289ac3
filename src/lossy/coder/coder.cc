#include "lossy/coder/coder.h"

#include <cmath>
#include <mutex>

#include "base/fail.h"
#include "base/hash.h"
#include "base/threads/split.h"
#include "lossy/codec/elements.h"

namespace gradwire::lossy {
namespace {

constexpr std::uint8_t kCoderVersion = 1;

feedback::FeedbackOptions feedback_of(const Pipeline& pipeline, unsigned world,
                                      std::span<const std::uint64_t> shape) {
  feedback::FeedbackOptions options = pipeline.feedback;
  options.world = world;
  if (pipeline.is_dense(shape)) options.kind = feedback::FeedbackKind::none;
  return options;
}

/// An array has no values, or one for each element.
feedback::StateArray read_array(ByteReader& in, const char* field, std::size_t elements) {
  const auto count = static_cast<std::size_t>(in.varint(field));
  if (count != 0 && count != elements)
    fail(ErrorKind::invalid_argument, "{}: {} values in the state, the tensor has {}", field, count,
         elements);
  return feedback::StateArray(read_floats(in, field, count));
}

SidcoState read_sidco(ByteReader& in) {
  constexpr std::uint64_t kMost = 64;  // Each stage at least halves what is left of 2^64 values.
  SidcoState state;
  state.stages = static_cast<unsigned>(in.count("stages", kMost));
  state.steps = static_cast<unsigned>(in.count("steps", kMost));
  state.ratio_sum = std::bit_cast<double>(in.u64("ratio_sum"));
  state.correction = std::bit_cast<double>(in.u64("correction"));
  const bool is_finite = std::isfinite(state.ratio_sum) && std::isfinite(state.correction);
  if (!is_finite || state.ratio_sum < 0 || state.correction <= 0)
    fail(ErrorKind::corrupt, "sidco: a ratio of {} and a correction of {} in the state",
         state.ratio_sum, state.correction);
  return state;
}

}  // namespace

TensorCoder::TensorCoder(Pipeline pipeline, std::string name, std::vector<std::uint64_t> shape,
                         unsigned rank, unsigned world, std::unique_ptr<TensorState> method_state)
    : pipeline_(std::move(pipeline)),
      name_(std::move(name)),
      shape_(std::move(shape)),
      rank_(rank),
      world_(world),
      name_hash_(hash64(bytes_of(name_))),
      feedback_(feedback_of(pipeline_, world, shape_), name_, shape_),
      slice_{.first = 0, .total = feedback_.elements()},
      method_state_(std::move(method_state)) {}

// --- a step ------------------------------------------------------------------------------------

feedback::StepOptions TensorCoder::options_of(const CoderStep& step) const noexcept {
  feedback::StepOptions options = step.feedback;
  if (pipeline_.on_delay == OnDelay::compensate) options.delay = static_cast<float>(delay(step));
  return options;
}

feedback::Factors TensorCoder::begin_on_device(const CoderStep& step) {
  if (sidco_before_ && !feedback_before_) feedback_before_ = feedback_;
  return feedback_.factors(options_of(step));
}

void TensorCoder::note_next_momentum(const std::shared_ptr<feedback::StateArray>& next) {
  defer([next](TensorCoder& coder) { std::swap(coder.mean_momentum_, *next); });
}

bool TensorCoder::add(Gradient gradient, std::size_t first, const CoderStep& step,
                      std::span<std::uint8_t> spent) {
  // One pass serves the spike guard, clipping and the check for values that are not finite.
  if (spike_guard_.is_watching() || (pipeline_.clips() && !step.feedback.gradient_norm))
    gradient.squares = squared_norm(gradient);
  const feedback::StepOptions options = options_of(step);
  if (pipeline_.non_finite == NonFinite::pass && !feedback_.can_add(gradient, options))
    return false;
  if (sidco_before_ && !feedback_before_) {
    const bool is_constant = feedback_.factors(options).residual == 1 &&
                             feedback_.momentum().empty() && largest_magnitude(gradient) == 0;
    if (!is_constant) feedback_before_ = feedback_;
  }
  spike_guard_.before_add(feedback_, gradient, first);
  if (pipeline_.select.target<BuiltinSelector>() != nullptr && !pipeline_.drawn)
    line_maxima_.resize(feedback_.lines());
  if (!feedback_.add(gradient, first, options, line_maxima_, spent)) refuse(gradient, first);
  return true;
}

void TensorCoder::refuse(const Gradient& gradient, std::size_t first) const {
  std::vector<float> block;
  for (std::size_t at = 0; at < size_of(gradient); at += kCacheBlock) {
    block.resize(std::min(kCacheBlock, size_of(gradient) - at));
    to_floats(range_of(gradient, at, block.size()).bytes, gradient.dtype, block);
    const auto found = std::ranges::find_if(block, [](float v) { return !std::isfinite(v); });
    if (found == block.end()) continue;
    fail(ErrorKind::invalid_argument, "{}: element {} of the gradient is {}{}", name_,
         slice_.first + first + at + static_cast<std::size_t>(found - block.begin()), *found,
         pipeline_.has_nan_option ? "; nan=pass sends such tensors losslessly" : "");
  }
  fail(ErrorKind::invalid_argument,
       "{}: the sum of the gradient and the error-feedback residual overflows", name_);
}

void TensorCoder::select(std::span<const float> values, const CoderStep& step,
                         CoderMemory& memory) {
  Selected& selected = memory.selected;
  selected.all = false;
  selected.values.clear();
  const SelectRequest request{
      .values = values,
      .count = asked(step),
      .seed = seed_of(step.step, pipeline_.drawn),
      .sidco = &sidco_,
      .scratch = &memory.select,
      .rescaled = &selected.values,
      .shape = shape_,
      .line_maxima = line_maxima_,
  };
  if (pipeline_.keep && asked_) {
    selected.indices = jointly_selected_;
  } else {
    pipeline_.select(request, selected.indices);
  }
  line_maxima_ = decltype(line_maxima_)();
  const std::size_t count = selected.indices.size();
  if (!pipeline_.keep) asked_ = count;
  if (!selected.values.empty() || count == 0) return;
  const double ratio = static_cast<double>(values.size()) / static_cast<double>(count);
  const float scale = pipeline_.scaled ? static_cast<float>(ratio) : 1;
  selected.values.resize(count);
  split_accesses(count, [&](std::size_t first, std::size_t n) {
    for (std::size_t i = first; i < first + n; ++i)
      selected.values[i] = scale * values[selected.indices[i]];
  });
}

JointTopK TensorCoder::begin_joint_selection(const CoderStep& step) const {
  SelectOptions options = pipeline_.select.target<BuiltinSelector>()->options;
  options.count = asked_of_whole(step);
  options.seed = seed_of(step.step, false);
  options.line_maxima = line_maxima_;
  return {residual(), slice_.first, slice_.total, options};
}

void TensorCoder::end_joint_selection(Indices selection) noexcept {
  asked_ = selection.size();
  jointly_selected_ = std::move(selection);
}

void TensorCoder::defer(Change change) {
  static std::mutex mutex;  // One for all coders, which keeps them movable.
  const std::scoped_lock lock(mutex);
  pending_.push_back(std::move(change));
}

void TensorCoder::note_sent(std::size_t first, std::size_t n, Decoder decoder) {
  if (!has_feedback()) return;
  defer([first, n, decoder = std::move(decoder)](TensorCoder& coder) {
    for_each_block(0, n, [&](std::size_t offset, std::span<float> block) {
      decoder(offset, block);
      coder.feedback_.subtract(first + offset, block);
    });
  });
}

void TensorCoder::note_sent(std::size_t first, std::span<const float> decoded) {
  if (!has_feedback()) return;
  defer([first, values = std::vector(decoded.begin(), decoded.end())](TensorCoder& coder) {
    coder.feedback_.subtract(first, values);
  });
}

std::shared_ptr<const Selected> TensorCoder::note_sent(std::span<const std::uint32_t> indices,
                                                       std::span<const float> decoded) {
  if (!has_feedback()) return nullptr;
  const auto sent = std::make_shared<const Selected>(Selected{
      .all = false,
      .indices = {indices.begin(), indices.end()},
      .values = {decoded.begin(), decoded.end()},
  });
  defer([masks = masks(), sent](TensorCoder& coder) {
    coder.feedback_.subtract(sent->indices, sent->values, masks);
  });
  return sent;
}

void TensorCoder::note_next(LossyArray kind, std::size_t first, std::vector<float> values) {
  defer([kind, first, values = std::move(values)](TensorCoder& coder) {
    std::ranges::copy(values, &coder.writable_array(kind)[first]);
  });
}

void TensorCoder::commit() {
  for (const Change& change : pending_) change(*this);
  if (method_state_) method_state_->commit();
  discard();
}

void TensorCoder::discard() noexcept {
  pending_.clear();
  asked_.reset();
  jointly_selected_ = Indices();
  line_maxima_ = decltype(line_maxima_)();
  if (method_state_) method_state_->discard();
}

void TensorCoder::undo() noexcept {
  if (feedback_before_) feedback_ = std::move(*feedback_before_);
  feedback_before_.reset();
  sidco_ = sidco_before_.value_or(sidco_);
  discard();
}

// --- its settings ------------------------------------------------------------------------------

void TensorCoder::adjust(const LossyAdjustment& adjustment) {
  feedback_.adjust({
      .accumulates = adjustment.accumulates,
      .momentum = adjustment.momentum,
      .nesterov = adjustment.nesterov,
  });
  sidco_before_ = adjustment.may_be_undone ? std::optional(sidco_) : std::nullopt;
  feedback_before_.reset();
}

bool TensorCoder::masks() const noexcept {
  // Under `min_count` elements are sent so often that masking would remove most of their momentum.
  const double kept = pipeline_.keep.value_or(1) * static_cast<double>(slice_.total);
  return pipeline_.masks_momentum && kept >= static_cast<double>(pipeline_.min_count);
}

std::size_t TensorCoder::asked_of_whole(const CoderStep& step) const noexcept {
  if (step.keep) return count_for_keep(*step.keep, slice_.total);
  return pipeline_.count_for(pipeline_.keep_at(step.step), slice_.total);
}

std::size_t TensorCoder::asked(const CoderStep& step) const noexcept {
  if (!pipeline_.select) return elements();
  return asked_.value_or(pipeline_.keep ? asked_of_whole(step) : 0);
}

double TensorCoder::delay(const CoderStep& step) const noexcept {
  if (is_dense(step.step) || !has_feedback()) return 0;
  double steps = pipeline_.delay;
  if (pipeline_.keep)
    steps = static_cast<double>(slice_.total) / static_cast<double>(asked_of_whole(step)) - 1;
  // Random gaps are geometric, and the one that a gradient falls into is twice as long on average.
  if (pipeline_.drawn) steps *= 2;
  if (const double decay = pipeline_.feedback.decay; decay < 1)
    steps = std::min(steps, decay / (1 - decay));
  return std::min(steps, static_cast<double>(step.step - pipeline_.start));
}

float TensorCoder::clip_factor(const Gradient& gradient, const CoderStep& step) const {
  if (!pipeline_.clips()) return 1;
  const std::optional<double> given = step.feedback.gradient_norm;
  const double norm = given ? *given : std::sqrt(squared_norm(gradient));
  return feedback::clip_factor(feedback_.options(), norm);
}

std::uint64_t TensorCoder::seed_of(std::uint64_t step, bool shared) const noexcept {
  const std::uint64_t common = splitmix(name_hash_ ^ splitmix(step));
  return shared ? common : splitmix(common + 1 + rank_);
}

void TensorCoder::set_stages(const Pipeline& from) {
  commit();
  pipeline_.select = from.select;
  pipeline_.keep = from.keep;
  pipeline_.values = from.values;
  pipeline_.on_delay = from.on_delay;
  pipeline_.delay = from.delay;
}

// --- the state between steps -------------------------------------------------------------------

TensorCoder TensorCoder::empty_copy() const {
  TensorCoder copy(pipeline_, name_, shape_, rank_, world_,
                   method_state_ ? method_state_->clone() : nullptr);
  copy.slice_ = slice_;
  return copy;
}

Bytes TensorCoder::save() const {
  return source_bytes([this](const ByteSink& sink) { save(sink); });
}

void TensorCoder::save(const ByteSink& sink) const {
  if (!pending_.empty() || (method_state_ && method_state_->is_pending())) {
    TensorCoder committed = empty_copy();
    committed.copy_state(*this);
    committed.pending_ = pending_;
    committed.commit();
    committed.save(sink);
    return;
  }
  sink(ByteSpan(&kCoderVersion, 1));
  sink_sized([this](const ByteSink& inner) { feedback_.save(inner); }, sink);
  Bytes bytes;
  ByteWriter out(bytes);
  out.varint(sidco_.stages);
  out.varint(sidco_.steps);
  out.u64(std::bit_cast<std::uint64_t>(sidco_.ratio_sum));
  out.u64(std::bit_cast<std::uint64_t>(sidco_.correction));
  sink(bytes);
  for (const std::span<const float> values : {mean_momentum_.values(), mean_residual_.values()}) {
    sink_varint(values.size(), sink);
    sink(bytes_of(values));
  }
  sink_sized(method_state_ ? method_state_->save() : Bytes(), sink);
}

void TensorCoder::load(ByteSpan bytes) {
  ByteReader in(bytes);
  if (const unsigned version = in.u8("version"); version != kCoderVersion)
    fail(ErrorKind::unsupported, "{}: state has version {}, this build reads {}", name_, version,
         kCoderVersion);
  const auto sized = [&in](const char* field) { return in.bytes(field, in.varint(field)); };
  TensorCoder fresh = empty_copy();
  fresh.discard();
  fresh.rounds_sum_ = rounds_sum_;
  fresh.feedback_.load(sized("feedback"));
  fresh.sidco_ = read_sidco(in);
  fresh.mean_momentum_ = read_array(in, "momentum", elements());
  fresh.mean_residual_ = read_array(in, "server error", elements());
  const ByteSpan own = sized("method state");
  if (fresh.method_state_) fresh.method_state_->load(own);
  in.expect_end("state");
  *this = std::move(fresh);
}

void TensorCoder::copy_state(const TensorCoder& from) {
  feedback_.copy_arrays(from.feedback_);
  sidco_ = from.sidco_;
  mean_momentum_ = from.mean_momentum_;
  mean_residual_ = from.mean_residual_;
  if (from.method_state_) method_state_ = from.method_state_->clone();
}

void TensorCoder::keep_from_children() noexcept {
  feedback_.keep_from_children();
  mean_momentum_.keep_from_children();
  mean_residual_.keep_from_children();
}

const feedback::StateArray& TensorCoder::state_array(LossyArray kind) const noexcept {
  if (kind == LossyArray::residual) return feedback_.residual_array();
  if (kind == LossyArray::momentum) return feedback_.momentum_array();
  return kind == LossyArray::mean_residual ? mean_residual_ : mean_momentum_;
}

feedback::StateArray& TensorCoder::writable_state_array(LossyArray kind) {
  if (kind == LossyArray::residual) return feedback_.writable_residual();
  if (kind == LossyArray::momentum) return feedback_.writable_momentum();
  if (kind == LossyArray::mean_residual) {
    if (pipeline_.server_feedback && !is_exact()) mean_residual_.create(elements());
    return mean_residual_;
  }
  if (pipeline_.feedback.kind == feedback::FeedbackKind::dgc) mean_momentum_.create(elements());
  return mean_momentum_;
}

}  // namespace gradwire::lossy
