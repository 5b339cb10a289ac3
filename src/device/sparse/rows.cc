#include "device/sparse/rows.h"

#include <bit>

#include "base/formatted.h"
#include "methods/state.h"

namespace gradwire::device::sparse {
namespace {

using lossy::QuantiserKind;

std::optional<Section> section_for(const lossy::ValueCoding& values, u32 count) {
  Section section{};
  section.count = count;
  section.value_bits = lossy::nominal_bits(values);
  section.dtype = DType::f32;
  if (std::holds_alternative<lossy::ExactValues>(values)) return section;
  const auto& options = std::get<lossy::QuantiseOptions>(values);
  if (options.kind == QuantiserKind::uniform) {
    section.levels = options.levels;
    section.group = static_cast<u32>(options.bucket_values);
  } else if (options.kind == QuantiserKind::f16) {
    section.dtype = DType::f16;
    section.group = count;
  } else if (options.kind == QuantiserKind::bf16) {
    section.dtype = DType::bf16;
  } else {
    return std::nullopt;
  }
  return section;
}

bool has_kernels(const lossy::ParsedMethod& parsed) {
  const std::string_view name = parse_stage(parsed.canonical).name;
  const lossy::Pipeline& pipeline = parsed.method->pipeline();
  if (name != "dgc" && name != "topk") return name == "lossless";
  return pipeline.has_feedback() && pipeline.start == 0 &&
         pipeline.non_finite == lossy::NonFinite::refuse && section_for(pipeline.values, 1) &&
         parsed.canonical.find("way=two_shot") == std::string::npos;
}

u64 scale_count(const Section& section) {
  return section.group == 0 ? 0 : divide_up(u64{section.count}, section.group);
}

}  // namespace

std::string why_not_on_device(const LossyState& state) {
  for (const lossy::ParsedMethod& parsed : exchange::LossyParameters::of(state).methods.methods())
    if (!has_kernels(parsed))
      return formatted("the kernels do not run the spec '{}'", parsed.canonical);
  return {};
}

void begin_tensor(Row& row, lossy::TensorCoder& coder, const lossy::CoderStep& step,
                  const std::shared_ptr<Memory>& memory,
                  std::shared_ptr<feedback::StateArray>& next) {
  row.is_exact = coder.is_exact();
  const feedback::Factors factors =
      row.is_exact ? coder.mean_factors() : coder.begin_on_device(step);
  row.gradient_factor = factors.gradient;
  row.momentum_factor = factors.momentum;
  row.residual_factor = factors.residual;
  row.nesterov = factors.nesterov;
  row.accumulates = factors.accumulates;
  row.mean_factor = coder.mean_factor();
  row.clip_limit = feedback::clip_limit(coder.feedback().options());
  if (row.is_exact) {
    if (factors.momentum == 0) return;
    if (!next) next = std::make_shared<feedback::StateArray>();
    row.momentum = coder.mean_momentum().place_on(memory, row.count);
    row.next_momentum = next->place_on(memory, row.count);
    coder.note_next_momentum(next);
    return;
  }
  const feedback::Feedback::Places places = coder.feedback().place_on(memory);
  row.residual = places.residual;
  row.momentum = places.momentum;
  row.padded = coder.feedback().padded();
  row.masks = coder.masks() && row.momentum != 0;
  const auto count = static_cast<u32>(coder.asked(step));
  row.section = section_for(coder.pipeline().values, count).value_or(Section{});
  row.section.low_bits = static_cast<u32>(std::bit_width(row.count / count)) - 1;
}

u64 lay_out_message(std::span<Row> rows) {
  u64 words = sizeof(MessageHeader) / sizeof(u32);
  const auto take = [&words](u64 count) { return std::exchange(words, words + count); };
  for (Row& row : rows) {
    if (row.is_exact) continue;
    Section& section = row.section;
    section.scales = take(scale_count(section));
    section.skips = take((row.count - 1) >> section.skip_shift());
    section.highs = take(divide_up(u64{section.count} + ((row.count - 1) >> section.low_bits), 32));
    section.entries =
        take(divide_up(u64{section.count} * (section.low_bits + section.value_bits), 32));
  }
  return divide_up(words, 4) * 4 * sizeof(u32);
}

u64 value_bytes(const Section& section) {
  return sizeof(float) * scale_count(section) + u64{section.count} * section.value_bits / 8;
}

u64 section_bytes(const Section& section) {
  const u64 entry_bits = u64{section.count} * (section.low_bits + section.value_bits);
  return sizeof(u32) * (section.entries - section.scales + divide_up(entry_bits, 32));
}

}  // namespace gradwire::device::sparse
