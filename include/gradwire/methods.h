// The methods that a spec string may name, for `gradwire methods` and for error messages.
#pragma once

#include <cstdint>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "gradwire/dtype.h"
#include "gradwire/options.h"

namespace gradwire {

struct MethodParameter {
  std::string_view name, range, default_value, meaning;
};

struct Method {
  std::string_view name, traits, summary, source;
  std::span<const MethodParameter> parameters;
  std::string_view uses = {};  ///< of "training", "files", "deltas", "gossip", comma-separated
};

/// All methods: the exact ones, then the lossy ones of gradwire/lossy.h.
std::span<const Method> methods();

/// Every name that a spec may begin with: `methods()`, and "auto" and the casts of training.
std::span<const Method> specs();

/// What a spec declares, given its parameters and the defaults of training.
struct SpecInfo {
  std::vector<std::string_view> stages;  ///< names in `specs()`; two for "bf16+lossless"
  /// After the cast: "none", "lossless", "auto" (a measured choice of these), "lossy", "blockwise".
  std::string_view kind = "lossy";
  std::optional<DType> cast;  ///< that wider floats are rounded to first
  /// Of "all-reduce", "reduce-scatter", "all-gather", "neighbor exchange", "stage transfer",
  /// "frame" and "delta".
  std::vector<std::string_view> operations;
  /// The elements for which a rank keeps state between steps: "none", those of its "shard" of the
  /// result, or those of the whole "tensor".
  std::string_view state = "none";
  unsigned state_bytes = 0;  ///< for each of those elements
  bool is_experimental = false;
  bool spans_model = false;       ///< it has state of no single tensor, so no rule can name it
  bool has_equal_results = true;  ///< a reduction gives all ranks the same values
  std::uint64_t every = 0;        ///< kind "auto": steps between measurements
  std::vector<std::pair<std::string, std::string>> options;  ///< kind "lossless": those given
  float momentum = 0;  ///< that the spec names, which applies unless the optimizer's replaces it
};

/// Throws Error(invalid_argument) for an invalid spec, with near names for unknown words.
SpecInfo describe_spec(std::string_view spec);

/// Options of a spec: "lossless", "lossless(level=3,coder=ans)", "none" (stored). What the spec
/// leaves open is taken from `defaults`. Throws Error(invalid_argument) with near names for unknown
/// words, for numbers out of range, and for lossy methods.
CompressOptions parse_method(std::string_view spec, const CompressOptions& defaults = {});

/// The part in brackets alone: "", "level=3,coder=huffman,threads=2,checksum=false".
CompressOptions parse_options(std::string_view text, const CompressOptions& defaults = {});

}  // namespace gradwire
