// Words for what a tensor's header says.

#include <algorithm>
#include <array>
#include <set>

#include "api/open_tensor.h"
#include "base/fail.h"
#include "base/numeric/float_format.h"
#include "lossless/chunk/table_set.h"
#include "lossless/fast/block.h"
#include "lossless/hybrid_huffman/block.h"
#include "lossless/kernels/decoder.h"
#include "lossless/scaled/side_info.h"
#include "lossless/tensor_decoder.h"
#include "stages/entropy/gennorm.h"

namespace gradwire::api {
namespace {

using frame::Pipeline;

std::string describe_gennorm(const entropy::GennormParameters& parameters) {
  constexpr std::array kMore{"", ", mean", ", mixture"};  // by bytes
  return formatted(" gennorm(shape={:.2f}{})", entropy::gennorm_shape(parameters.shape),
                   kMore[entropy::gennorm_more_bytes(parameters.shape)]);
}

std::string describe_tables(const std::vector<entropy::Table>& tables) {
  std::string text;
  for (const entropy::Table& table : tables) {
    if (!text.empty()) text += ", ";
    text += table.coder == entropy::CoderId::ans ? "ans" : "huffman";
    if (table.source == entropy::Source::dynamic) text += " dynamic";
    if (table.source == entropy::Source::fixed) text += formatted(" static {}", table.static_id);
    if (table.source == entropy::Source::gennorm) {
      text += describe_gennorm(table.gennorm);
    }
    if (table.pairs) text += " pairs";
  }
  return text.empty() ? "none" : text;
}

std::string describe_prediction(const frame::TensorBody& body) {
  const frame::TensorHeader& header = body.header;
  if (header.pipeline == Pipeline::planes) return "none";
  if (header.pipeline == Pipeline::kernels)
    return formatted("taps(a={})", static_cast<int>(lossless::read_kernel_taps(body).effort) - 1);
  const ScaledParameters& p = header.scaled;
  std::string text =
      p.has_scales ? formatted("rows+columns/{}", p.halved ? 2u << p.step_log2 : 1u << p.step_log2)
                   : "constant";
  if (p.sign_mode == SignMode::tap) text += "+tap";
  return text;
}

std::string describe_signs(const frame::TensorHeader& header) {
  if (header.pipeline == Pipeline::planes) return "raw";
  if (header.pipeline == Pipeline::kernels) return "guess";
  constexpr const char* kNames[] = {"raw", "rank_one", "tap"};
  return kNames[static_cast<std::size_t>(header.scaled.sign_mode)];
}

std::string describe_zeros(const frame::TensorBody& body) {
  std::string text;
  const auto add = [&](const char* word) { text += text.empty() ? word : formatted("+{}", word); };
  if (body.header.pipeline == Pipeline::scaled) {
    const predict::Grid grid = lossless::read_grid(body);
    if (!grid.row_dead.empty()) add("rows");
    if (!grid.column_dead.empty()) add("columns");
    if (body.header.scaled.has_zero) add("in-band");
  }
  const auto& index = body.index;
  const bool mapped = std::any_of(index.begin(), index.end(), [](const frame::ChunkEntry& entry) {
    return entry.kind == frame::ChunkKind::mapped;
  });
  if (mapped) add("map");
  return text.empty() ? "none" : text;
}

std::string describe_fractions(const frame::TensorHeader& header) {
  if (header.pipeline == Pipeline::planes) return "planes";
  const bool kernels = header.pipeline == Pipeline::kernels;
  const unsigned kept = kernels ? header.kernels.kept : header.scaled.kept;
  const bool counted = kernels ? header.kernels.counted : header.scaled.counted;
  const std::string factor =
      header.factor == 0 ? "" : formatted(", factor {:.6g}", header.factor * 0x1p-32);
  return formatted("{} of {} bits{}{}", kept, float_format(header.dtype).fraction_bits,
                   counted ? ", counted" : "", factor);
}

std::string describe_selection(const lossy::Body& body) {
  constexpr const char* kNames[] = {"none", "flags", "gaps", "drawn"};
  const char* const name = kNames[static_cast<std::size_t>(body.selection)];
  if (body.selection == lossy::Selection::all) return name;
  return formatted(
      "{}, {:.4g} % kept", name,
      100.0 * static_cast<double>(body.selected) / static_cast<double>(body.header.elements));
}

std::string describe_rule(const lossy::ValueRule& rule) {
  using lossy::ValueForm;
  std::string text(dtype_name(rule.dtype));
  if (rule.form == ValueForm::levels) text = formatted("levels {}", rule.levels);
  if (rule.form == ValueForm::table) text = formatted("table of {}", rule.table.size());
  if (!rule.has_scales()) return text;
  return text + (rule.bucket == 0 ? ", one scale" : formatted(", buckets of {}", rule.bucket));
}

/// How the values' packed array lies there.
std::string describe_values(const frame::Span& values) {
  if (values.bytes.empty()) return "none";
  return values.bytes[0] == 0 ? "stored" : "coded";
}

void count_chunks(const std::vector<frame::ChunkEntry>& index, TensorInfo& info) {
  info.chunks = index.size();
  for (const frame::ChunkEntry& entry : index) {
    info.constant_chunks += entry.kind == frame::ChunkKind::constant;
    info.stored_chunks += entry.kind == frame::ChunkKind::stored;
  }
}

TensorInfo describe_cascade(const frame::TensorBody& body) {
  const bool floats = lossless::fast::has_exponents(body.header.dtype);
  TensorInfo info;
  info.pipeline = "cascade";
  info.prediction = body.header.fast_columns == 0 ? "none" : "rows/2";
  if (body[frame::Section::scales].present) info.prediction = "rows+columns/2";
  info.signs = "raw";
  info.zeros = floats ? "per block" : "none";
  info.fractions = "planes";
  info.tables = "none";
  count_chunks(body.index, info);
  info.checksums = body.checksums;
  return info;
}

TensorInfo describe_repeats(const frame::TensorBody& body) {
  TensorInfo info;
  info.pipeline = "repeats";
  info.prediction = info.zeros = "none";
  info.signs = info.fractions = "in values";
  count_chunks(body.index, info);
  info.tables = formatted(
      "zstd in {} of {} chunks",
      std::ranges::count(body.index, frame::kZstdChunk, &frame::ChunkEntry::kind), info.chunks);
  info.checksums = body.checksums;
  return info;
}

TensorInfo describe_hybrid_huffman(const frame::TensorBody& body) {
  constexpr std::array kPredictors{"constant", "previous", "mean"};
  std::set<std::string> predictors;
  std::set<unsigned> fixed_tables;
  bool has_dynamic_codes = false;
  for (std::uint64_t c = 0; c < body.index.size(); ++c) {
    for (const std::uint8_t byte :
         std::span(body.index[c].block_choices).first(body.index[c].blocks)) {
      const auto choice = lossless::hybrid_huffman::BlockChoice::from_byte(byte, c);
      predictors.insert(kPredictors[static_cast<std::size_t>(choice.predictor)]);
      if (choice.fixed_table) fixed_tables.insert(*choice.fixed_table);
      has_dynamic_codes |= !choice.fixed_table;
    }
  }
  std::vector<std::string> tables;
  if (has_dynamic_codes) tables.emplace_back("dhuff dynamic");
  if (!fixed_tables.empty()) tables.emplace_back("hhuff fixed");
  for (const unsigned table : fixed_tables) tables.back() += formatted(" {}", table);
  const bool has_zeros =
      std::ranges::count(body.index, frame::ChunkKind::mapped, &frame::ChunkEntry::kind) > 0;

  TensorInfo info;
  info.pipeline = "hybrid_huffman";
  info.prediction = predictors.empty() ? "none" : joined(predictors, "+");
  info.signs = "raw";
  info.zeros = has_zeros ? "map" : "none";
  info.fractions = "planes";
  info.tables = tables.empty() ? "none" : joined(tables, ", ");
  count_chunks(body.index, info);
  info.checksums = body.checksums;
  return info;
}

std::string describe_changes(const delta::Body& body) {
  const std::string text =
      formatted("{:.4g} % changed", 100.0 * static_cast<double>(body.changed) /
                                        static_cast<double>(body.header.elements));
  if (body.grid == delta::kAllNumbers) return text;
  return text +
         formatted(", to multiples of 2^{}", delta::grid_exponent(body.header.dtype, body.grid));
}

}  // namespace

TensorInfo describe(const frame::TensorBody& body) {
  constexpr const char* kPipelines[] = {"planes", "scaled", "kernels"};
  const lossless::TensorDecoder validated(body, false);
  if (body.header.pipeline == Pipeline::cascade) return describe_cascade(body);
  if (body.header.pipeline == Pipeline::repeats) return describe_repeats(body);
  if (body.header.pipeline == Pipeline::hybrid_huffman) return describe_hybrid_huffman(body);
  TensorInfo info;
  info.pipeline = kPipelines[static_cast<std::size_t>(body.header.pipeline)];
  info.prediction = describe_prediction(body);
  info.signs = describe_signs(body.header);
  info.zeros = describe_zeros(body);
  info.fractions = describe_fractions(body.header);
  info.tables = describe_tables(lossless::read_tables(body[frame::Section::tables]));
  count_chunks(body.index, info);
  info.checksums = body.checksums;
  return info;
}

TensorInfo describe(const lossy::Body& body) {
  TensorInfo info;
  info.pipeline = "lossy";
  info.prediction = "none";
  info.signs = "in values";
  info.zeros = describe_selection(body);
  info.fractions = body.selected == 0 ? "none" : describe_rule(body.rule);
  info.tables = describe_values(body.sections[frame::Section::values]);
  info.checksums = body.is_checked;
  return info;
}

TensorInfo describe(const delta::Body& body) {
  TensorInfo info;
  info.pipeline = "reference";
  info.prediction = "the reference";
  info.signs = "in steps";
  info.zeros = "none";
  info.fractions = describe_changes(body);
  info.tables =
      body.changed == 0 ? "none" : formatted("runs of {} classes", body.rules.laws.size());
  count_chunks(body.index, info);
  info.checksums = body.is_checked;
  info.changed = body.changed;
  info.reference_hash = body.reference_hash;
  info.result_hash = body.result_hash;
  return info;
}

}  // namespace gradwire::api
