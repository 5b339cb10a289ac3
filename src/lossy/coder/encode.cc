#include "lossy/coder/encode.h"

#include <cmath>
#include <limits>

#include "base/fail.h"
#include "base/numeric/magnitude.h"
#include "base/simd/simd.h"
#include "lossy/codec/elements.h"

namespace gradwire::lossy {
namespace {

/// A sign cannot be zero. If zeros were all positive, weights without a gradient would drift.
std::span<const float> break_ties(std::span<const float> values, std::uint64_t seed,
                                  std::vector<float>& out) {
  if (largest_magnitude_bits(values) == 0) return values;  // The scale is 0.
  constexpr float kTiny = std::numeric_limits<float>::min();
  const RandomKey key(seed, 0);
  out.resize(values.size());
  simd::dispatch([&, key] {
    for (std::size_t i = 0; i < values.size(); ++i) {
      const float draw = random_unit(key, static_cast<std::uint32_t>(i));
      out[i] = values[i] + std::copysign(kTiny, draw - 0.5F);
    }
  });
  return out;
}

std::optional<Rotation> rotation_of(const TensorCoder& coder, const ValueRange& values,
                                    const CoderStep& step) {
  return values.first ? rotation_of(coder, values.values.size(), step) : std::nullopt;
}

bool quantize(const TensorCoder& coder, const ValueRange& given, std::span<const float> values,
              const CoderStep& step, CoderMemory& memory) {
  constexpr std::uint64_t kMeans = 0x6d65616e73;  // Means get other draws than gradients.
  const std::uint64_t seed = coder.seed_of(step.step, false) ^ (given.is_mean ? kMeans : 0);
  const std::uint64_t first = coder.slice().first + given.first.value_or(0);
  if (coder.pipeline().random_ties) {
    values = break_ties(values, given.first ? splitmix(seed + first) : seed, memory.transformed);
  } else if (const std::optional<Rotation> rotation = rotation_of(coder, given, step)) {
    const std::uint32_t largest = largest_magnitude_bits(values);
    if (largest >= kInfinityBits) return false;
    if (largest > std::bit_cast<std::uint32_t>(kMostRotated))
      fail(ErrorKind::invalid_argument, "{}: values above 2^104 cannot be rotated", coder.name());
    rotate(values, *rotation, memory.transformed);
    values = memory.transformed;
  }
  return code_values(values, coder.pipeline().values, {.seed = seed, .first = first}, memory.codes,
                     memory.coded);
}

/// Coding overlaps with sending, so a step takes as long as the slower of the two. A quantizer that
/// is slower than the link without entropy coding only packs its symbols, and one that is faster
/// with it always codes them. In between, write_packed decides for each array. Returns the
/// bandwidth that makes it do so.
Link link_for_symbols(const ValueCoding& values, Link link_bytes_per_s) {
  // These are for sending and receiving one element, on the core that LossyStep describes.
  constexpr double kQuantizingSeconds = 4.5e-9;
  constexpr double kEntropyCodingSeconds = 3e-9;
  if (!link_bytes_per_s || *link_bytes_per_s <= 0 ||
      !std::holds_alternative<QuantiseOptions>(values))
    return link_bytes_per_s;
  const double sending = nominal_bits(values) / 8.0 / *link_bytes_per_s;
  if (sending <= kQuantizingSeconds) return std::numeric_limits<double>::infinity();
  return sending >= kQuantizingSeconds + kEntropyCodingSeconds ? 0 : *link_bytes_per_s;
}

}  // namespace

std::optional<Rotation> rotation_of(const TensorCoder& coder, std::size_t n,
                                    const CoderStep& step) {
  const std::size_t block = coder.pipeline().rotation;
  if (block == 0 || coder.is_dense(step.step)) return std::nullopt;
  return Rotation{.blocks = PowerBlocks(n, block), .seed = coder.seed_of(step.step, true)};
}

bool compress_values(TensorCoder& coder, const ValueRange& values, const CoderStep& step,
                     CoderMemory& memory) {
  const Coded& coded = memory.coded;
  if (coder.pipeline().select) {
    if (!coder.has_feedback() && !all_finite(values.values)) return false;
    coder.select(values.values, step, memory);
    if (!quantize(coder, values, memory.selected.values, step, memory)) return false;
    memory.rounded.resize(memory.selected.indices.size());
    restore_values(coded.rule, coded.symbols, coded.scales, memory.rounded);
    memory.sent = coder.note_sent(memory.selected.indices, memory.rounded);
    return true;
  }
  if (!quantize(coder, values, values.values, step, memory)) return false;
  if (!coder.has_feedback() || values.is_mean) return true;
  if (rotation_of(coder, values, step)) {
    coder.note_sent(values.first.value_or(0), decode_compressed(coder, values, step, memory));
    return true;
  }
  // The symbols are kept until the step ends, since they are smaller than their values.
  coder.note_sent(values.first.value_or(0), values.values.size(),
                  [sent = Coded(coded)](std::size_t offset, std::span<float> block) {
                    restore_range(sent.rule, {.bytes = sent.symbols}, sent.scales, offset, block);
                  });
  return true;
}

std::span<const float> decode_compressed(const TensorCoder& coder, const ValueRange& range,
                                         const CoderStep& step, CoderMemory& memory) {
  const Coded& coded = memory.coded;
  const std::optional<Rotation> rotation = rotation_of(coder, range, step);
  memory.transformed.resize(rotation ? rotation->blocks.padded() : range.values.size());
  restore_values(coded.rule, coded.symbols, coded.scales, memory.transformed);
  if (rotation) rotate_back(memory.transformed, *rotation);
  return memory.transformed;
}

BodyBytes encode_lossy(TensorCoder& coder, const ValueRange& values, DType dtype,
                       const CoderStep& step, frame::BodyEnd end, CoderMemory& memory, Bytes& out) {
  const Pipeline& pipeline = coder.pipeline();
  std::uint64_t n = values.values.size();
  const std::span<const std::uint64_t> dims = values.first ? std::span(&n, 1) : coder.shape();
  if (!compress_values(coder, values, step, memory)) {
    if (pipeline.non_finite == NonFinite::refuse)
      coder.refuse(feedback::gradient_of(values.values), values.first.value_or(0));
    Bytes elements(n * element_size(dtype));
    from_floats(values.values, dtype, elements);
    return encode_exact({.dtype = dtype, .bytes = elements}, dims, end, memory, out);
  }
  Outline outline{.dtype = dtype, .dims = dims, .link_bytes_per_s = step.link_bytes_per_s};
  if (pipeline.select) {
    outline.selection = pipeline.drawn ? Selection::drawn : Selection::gaps;
    outline.indices = memory.selected.indices;
    outline.seed = coder.seed_of(step.step, true);
    return write_body(outline, memory.coded, end, out.size(), memory.body, out);
  }
  if (const auto rotation = rotation_of(coder, values, step)) n = rotation->blocks.padded();
  outline.link_bytes_per_s = link_for_symbols(pipeline.values, step.link_bytes_per_s);
  BodyBytes bytes = write_whole_body(outline, memory.coded, end, out.size(), memory.body, out);
  bytes.elements = bytes.selected = values.values.size();  // Padding does not count.
  return bytes;
}

BodyBytes encode_exact(const Gradient& elements, std::span<const std::uint64_t> shape,
                       frame::BodyEnd end, CoderMemory& memory, Bytes& out) {
  CompressOptions options;
  options.checksum = end != frame::BodyEnd::none && end != frame::BodyEnd::bare;
  const std::size_t before = out.size();
  lossless::encode_tensor({.dtype = elements.dtype, .shape = shape, .data = elements.bytes},
                          options, true, memory.exact, out);
  const std::uint64_t bytes = out.size() - before;
  const std::uint64_t n = size_of(elements);
  return {.elements = n, .selected = n, .values = bytes, .whole = bytes};
}

BodyBytes encode_tensor(TensorCoder& coder, const Gradient& gradient, const CoderStep& step,
                        frame::BodyEnd end, CoderMemory& memory, Bytes& out) {
  coder.commit();
  const bool is_dense = coder.is_dense(step.step);
  if (const float factor = is_dense ? coder.clip_factor(gradient, step) : 1; factor != 1) {
    memory.widened.resize(size_of(gradient));
    to_floats(gradient.bytes, gradient.dtype, memory.widened);
    for (float& value : memory.widened) value *= factor;
    if (code_values(memory.widened, ExactValues(), Draws(), memory.codes, memory.coded)) {
      const Outline outline{.dtype = gradient.dtype, .dims = coder.shape()};
      return write_whole_body(outline, memory.coded, end, out.size(), memory.body, out);
    }
  }
  if (is_dense || (coder.has_feedback() && !coder.add(gradient, 0, step)))
    return encode_exact(gradient, coder.shape(), end, memory, out);
  const std::span<const float> values =
      coder.has_feedback() ? coder.residual()
                           : as_floats(gradient.bytes, gradient.dtype, memory.widened);
  return encode_lossy(coder, {.values = values}, gradient.dtype, step, end, memory, out);
}

}  // namespace gradwire::lossy
