// Says when a tensor takes the hybrid Huffman codec: by its name in the options, or because the
// planner expects it to be smaller.
#pragma once

#include <optional>

#include "lossless/chunk/plan.h"
#include "lossless/hybrid_huffman/encoder.h"

namespace gradwire::lossless {

/// Returns the codec's settings if the options select it.
std::optional<hybrid_huffman::Settings> hybrid_settings(const CompressOptions& options) noexcept;

/// Returns the options for a dtype that the codec does not take, if the given ones select it.
CompressOptions options_for_other_dtypes(CompressOptions options) noexcept;

/// Whether the planner may choose the codec: at levels 2 and 3, unless the options choose a coding.
bool allows_hybrid(const TensorView& tensor, const CompressOptions& options) noexcept;

Plan hybrid_plan(const TensorView& tensor, hybrid_huffman::Settings settings);

/// Returns the bits that H.Huff would take for all of a tensor, judging by a sample of its values.
std::uint64_t estimate_hybrid_bits(const TensorView& tensor, ByteSpan sample);

/// Whether prediction shortens the exponents within chunks. If the scale changes only between them,
/// as from one layer's weights to the next, then chunk groups follow it with a better code.
bool predicts_within_chunks(const TensorView& tensor);

}  // namespace gradwire::lossless
