// What a spec string asks of a front end that averages gradients, in C++ and in Python.
#pragma once

#include <cstdint>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "gradwire/dtype.h"
#include "gradwire/options.h"

namespace gradwire::training {

struct TrainingSpec {
  /// The text may have rules, as for LossyState. Throws invalid_argument for a spec that cannot
  /// average gradients.
  static TrainingSpec parse(std::string_view text);

  /// Throws invalid_argument, with the nearest name, if a rule or one of its fields matches none of
  /// a model's tensors. It also throws if earlier rules take all tensors of a rule, unless they
  /// have its spec or all are lossless. A field that is a tensor's name then stands for it alone.
  void bind_rules(std::span<const std::string> tensors);
  /// This spec for a model that has lossy rules elsewhere, so that a LossyState runs it.
  TrainingSpec beside_lossy_rules() const;

  bool is_auto() const noexcept { return method == "auto"; }
  bool is_blockwise() const noexcept { return bits > 0; }
  /// The specs that may be in use, all of the same bits. The others must beat the first, which is a
  /// plain all-reduce if that sums in the same order as an exchange.
  std::vector<std::string> candidates(bool has_plain_order) const;
  /// The level in use, or none if nothing is coded at one. `fallback` holds unless the spec names a
  /// level, or an option that level 0 does not have.
  std::optional<int> level(int fallback) const;
  /// The codec's options on one thread, for front ends whose threads share out pieces.
  CompressOptions piece_options(int fallback_level) const;

  std::string given;      ///< as written, in lower case and without blanks, unless it has rules
  std::string canonical;  ///< the same with the defaults of a lossy method left out
  std::string text;       ///< Ranks compare it: `canonical` without the threads, which may differ.
  /// What follows a cast: a codec, "auto" or a lossy method. A plain all-reduce has none.
  std::optional<std::string> method;
  std::optional<DType> cast;  ///< Wider gradients are rounded to it first.
  bool is_lossy = false;      ///< A LossyState runs it.
  bool has_rules = false;
  std::uint64_t every = 0;  ///< steps between the measurements of "auto"
  unsigned bits = 0;        ///< of "blockwise", which has no `method`

  // These describe the codec of all that no lossy method takes.
  std::string codec = "lossless";                            ///< or "dhuff" or "hhuff"
  std::vector<std::pair<std::string, std::string>> options;  ///< those given to it
  std::optional<int> threads;                                ///< if they are among those
  CompressOptions compress = {.level = 0};

  // These describe a lossy method and its rules.
  bool has_state = false;
  float momentum = 0;  ///< the largest that the spec names
};

}  // namespace gradwire::training
