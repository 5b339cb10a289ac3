#include "exchange/lossy/work.h"

#include <cmath>

#include "base/numeric/magnitude.h"
#include "exchange/protocol/stats.h"
#include "frame/tensor_body.h"

namespace gradwire::exchange {
namespace {

/// Whether the selections of all ranks will leave most cache lines of the mean without a value.
bool expects_few_values(const lossy::TensorCoder& coder, const lossy::CoderStep& step,
                        unsigned world) {
  constexpr std::size_t kElementsPerValue = 2 * feedback::kLineValues;
  const lossy::Pipeline& pipeline = coder.pipeline();
  return pipeline.select && pipeline.keep && !pipeline.drawn &&
         coder.asked(step) * world * kElementsPerValue <= coder.elements();
}

}  // namespace

FlowShape LossyCall::flow(LossyPhase phase, std::size_t turns) const {
  FlowShape shape{
      .place = place,
      .rank = rank,
      .world = world,
      .turns = std::max<std::size_t>(turns, 1),
      .roles = roles,
  };
  shape.place.phase = phase;
  return shape;
}

bool LossyCall::add_gradient(const LossyPart& part) const {
  using enum TensorBuffer::Input;
  TensorBuffer& buffer = *part.buffer;
  if (buffer.input() == raw && part.coder->has_feedback()) {
    const std::span<std::uint8_t> whole = buffer.elements(0, buffer.size());
    // A very sparse mean needs zeros in the gradient's place, and they cost least in this pass.
    const bool clears = buffer.is_in_place() && expects_few_values(*part.coder, step, world);
    const bool is_added = part.coder->add({.dtype = dtype, .bytes = whole}, 0, step,
                                          whole.first(clears ? whole.size() : 0));
    buffer.set_input(is_added ? added : lossless);
    if (is_added && clears) buffer.note_zeros();
  }
  return buffer.input() != lossless;
}

std::span<const float> LossyCall::values(const LossyPart& part) const {
  if (!part.coder->has_feedback()) return gradient(part);
  return part.coder->residual().subspan(part.begin.value_or(0), part.n);
}

std::span<const float> LossyCall::take(const LossyPart& tensor) const {
  const bool is_added = add_gradient(tensor);
  const std::span<const float> taken = values(tensor);
  if (!is_added || (!tensor.coder->has_feedback() && !all_finite(taken)))
    tensor.coder->refuse({.dtype = dtype, .bytes = elements_of(tensor)}, 0);
  return taken;
}

void LossyCall::check_finite(const LossyPart& tensor) const {
  if (tensor.coder->pipeline().non_finite == lossy::NonFinite::pass ||
      tensor.buffer->input() != TensorBuffer::Input::raw)
    return;
  const lossy::Gradient own{.dtype = dtype, .bytes = elements_of(tensor)};
  if (!std::isfinite(largest_magnitude(own))) tensor.coder->refuse(own, 0);
}

void LossyCall::deliver_residual(const LossyPart& tensor) const {
  if (is_exact(tensor)) return;
  lossy::TensorCoder& coder = *tensor.coder;
  const bool owes = coder.feedback().options().kind == feedback::FeedbackKind::dgc ||
                    tensor.buffer->input() == TensorBuffer::Input::added ||
                    largest_magnitude_bits(coder.residual()) != 0;
  LossyCall undelayed = *this;
  undelayed.step.keep = 1;
  if (!owes || !undelayed.add_gradient(tensor)) return;
  lossy::from_floats(coder.residual(), dtype, elements_of(tensor));
  coder.note_sent(0, coder.residual());
}

void store_exact_mean(std::span<float> mean, const LossyPart& tensor) {
  const feedback::Factors factors = tensor.coder->mean_factors();
  if (const float m = factors.momentum; m > 0) {
    const std::span<const float> last = tensor.coder->array(LossyArray::mean_momentum);
    std::vector<float> next(mean.size());
    for (std::size_t i = 0; i < mean.size(); ++i) {
      const float before = last.empty() ? 0 : last[i];
      const float u = (factors.accumulates ? 1 : m) * before + mean[i];
      next[i] = std::isfinite(u) ? feedback::flushed(u) : before;
      const float unsent = factors.accumulates ? mean[i] : u;
      mean[i] = factors.nesterov ? m * unsent + mean[i] : unsent;
    }
    tensor.coder->note_next(LossyArray::mean_momentum, 0, std::move(next));
  }
  store_mean(mean, tensor);
}

ByteSpan LossyWork::exact_body(ByteSpan elements, std::span<const std::uint64_t> shape,
                               bool is_fast) const {
  CompressOptions options;
  options.checksum = false;
  if (is_fast) options.level = 0;
  memory.encoded.clear();
  lossless::encode_tensor({.dtype = dtype, .shape = shape, .data = elements}, options,
                          /*in_archive=*/true, memory.exact, memory.encoded);
  return memory.encoded;
}

ByteSpan LossyWork::exact_body(const LossyPart& part) const {
  const std::span<const std::uint64_t> shape = shape_of(part);
  return exact_body(elements_of(part), shape, shape.size() < 2 && part.n <= kShortVector);
}

void LossyWork::encode(const LossyPart& part, Bytes& payload) const {
  memory.sent.reset();
  if (is_exact(part) || !add_gradient(part)) {
    const ByteSpan body = exact_body(part);
    append_body(body, payload);
    stats.lossy.exact += body.size();
    return;
  }
  Bytes& body = memory.encoded;
  body.clear();
  const lossy::BodyBytes sizes =
      encode_lossy(*part.coder, {.values = values(part), .first = part.begin}, dtype, step,
                   frame::BodyEnd::none, memory, body);
  append_body(body, sizes, part.begin ? part.n : part.coder->asked(step), stats.lossy, payload);
}

std::span<const float> LossyWork::select(const LossyPart& tensor) const {
  if (!compress_values(*tensor.coder, {.values = take(tensor)}, step, memory))
    tensor.coder->refuse(feedback::gradient_of(memory.selected.values), 0);
  stats.lossy.elements += tensor.n;
  stats.lossy.asked += tensor.coder->asked(step);
  stats.lossy.selected += memory.rounded.size();
  return memory.rounded;
}

void LossyWork::for_each(std::span<const std::uint64_t> sizes, const Task& task) const {
  if (team.size() == 1) {
    for (std::size_t i = 0; i < sizes.size(); ++i) task(i, *this);
    return;
  }
  std::vector<ExchangeStats> counted(team.size());
  team.run(sizes, [&](std::size_t i, std::size_t worker, lossy::CoderMemory& own) {
    const LossyCall call{
        .tensors = tensors,
        .team = team,
        .memory = own,
        .dtype = dtype,
        .step = step,
        .place = place,
        .rank = rank,
        .world = world,
        .roles = roles,
        .buckets = buckets,
    };
    task(i, {call, counted[worker]});
  });
  for (const ExchangeStats& one : counted) {
    add(stats.to_owners, one.to_owners);
    add(stats.from_owners, one.from_owners);
    add(stats.lossy, one.lossy);
  }
}

void LossyWork::for_each_tensor(const Task& task) const {
  std::vector<std::uint64_t> sizes(tensors.size());
  std::ranges::transform(tensors, sizes.begin(), &LossyPart::n);
  for_each(sizes, task);
}

void LossyWork::add_gradients() const {
  const Timer timer(stats.encode_s);
  for_each_tensor([](std::size_t i, const LossyWork& own) {
    if (!own.is_exact(own.tensors[i])) own.add_gradient(own.tensors[i]);
  });
}

void append_body(ByteSpan body, Bytes& payload) {
  ByteWriter out(payload);
  out.varint(body.size());
  out.bytes(body);
}

void append_body(ByteSpan body, const lossy::BodyBytes& bytes, std::uint64_t asked,
                 LossyBytes& total, Bytes& payload) {
  append_body(body, payload);
  if (!lossy::is_lossy_body(body)) {
    total.exact += bytes.whole;
    return;
  }
  total.elements += bytes.elements;
  total.asked += asked;
  total.selected += bytes.selected;
  total.index += bytes.index;
  total.values += bytes.values + bytes.scales;
  total.frames += bytes.whole - bytes.index - bytes.values - bytes.scales;
}

ByteSpan next_body(ByteReader& in) {
  return in.bytes("body", static_cast<std::size_t>(in.count("body length", in.left())));
}

void append_slack(Bytes& payload) {
  const std::size_t size = payload.size() + frame::kTrailerSlack;
  payload.reserve(size);  // resize alone would double the capacity
  payload.resize(size);
}

ByteSpan without_slack(const Bytes& payload) {
  return ByteSpan(payload).first(payload.size() - frame::kTrailerSlack);
}

}  // namespace gradwire::exchange
