// How a method declares and reads the parameters of its spec string.
#pragma once

#include <cstdint>
#include <map>
#include <optional>
#include <utility>

#include "base/spec.h"
#include "lossy/coder/pipeline.h"

namespace gradwire::lossy {

/// What the parameters that a spec leaves open resolve to. See Spec::tune and Spec::revise.
enum class Defaults : std::uint8_t {
  plain,       ///< those of release 0.1.0: for its states, and the compressors of other methods
  until_0_17,  ///< those of training in releases 0.2 to 0.17: for their states
  tuned,       ///< for training
  standalone,  ///< for files and updates: the plain ones, as far as they have not been revised
};

/// Whether these are for the specs of today's programs, as opposed to those of saved states.
constexpr bool is_current(Defaults defaults) noexcept {
  return defaults == Defaults::tuned || defaults == Defaults::standalone;
}

/// The value that a parameter has resolved to.
struct Setting {
  std::string key, value;
  bool is_named = false;  ///< by the canonical spec
};

/// Each read returns the given value or the default, and records the parameter. Help, errors and
/// canonical specs come from that record, so a method must read all its parameters every time.
/// Reads throw invalid_argument for a value out of range.
class Spec {
 public:
  using Text = std::string_view;

  struct Parameter {
    std::string name, range, default_value, help;
  };
  struct Description {
    std::string summary, traits, source;
    std::string usage;  ///< if not empty, ends the errors about parameters
    std::vector<Parameter> parameters;
    bool is_experimental = false;
    std::string missing;  ///< a required parameter that the spec does not set
  };

  explicit Spec(SpecStage given, Defaults defaults = Defaults::tuned,
                std::optional<std::string> second_stage = {})
      : given_(std::move(given)), defaults_(defaults), second_stage_(std::move(second_stage)) {}

  void describe(Text summary, Text traits, Text source, Text usage = {});
  /// The method works and keeps its name, but is not recommended for real training.
  void mark_experimental() { description_.is_experimental = true; }
  /// Makes `auto` the default of parameters that are read later. In training it stands for
  /// `values`, a literal such as "a=1,b=2", and otherwise for the fallback of the read. Checkpoints
  /// depend on both: changing a released one takes a new Defaults. Under Defaults::until_0_17 and
  /// with `defaults=auto`, a spec that sets one of `unless` ("a/c") gets the fallback too.
  void tune(Text values, Text unless = {});
  /// Gives a parameter that is read later another default than it had up to release 0.17. A spec
  /// with `defaults=` keeps the earlier one, which for `defaults=tuned` was `if_tuned`, if given.
  void revise(Text key, Text value, Text if_tuned = {}) {
    revisions_[key] = {.value = value, .if_tuned = if_tuned};
  }
  /// Revises a parameter to have no default. parse_method refuses a spec without it.
  void require(Text key) { revise(key, {}); }
  /// Takes the flag `key` as false if the spec leaves it open and turns on `other`, which excludes
  /// it. This holds only for the tuned defaults.
  void exclude(Text key, Text other);
  /// Reads `defaults`, if anything is tuned. The registry calls it after the method's own reads.
  void read_defaults();

  template <typename T = unsigned>
  T integer(Text key, Text fallback, std::uint64_t min, std::uint64_t max, Text help) {
    return static_cast<T>(parse_whole(key, text(key, fallback, range(min, max), help), min, max));
  }
  template <typename T = double>
  T number(Text key, Text fallback, double min, double max, Text help) {
    return static_cast<T>(parse_number(key, text(key, fallback, range(min, max), help), min, max));
  }
  /// The word's position in `words`, which may be cast to an enum of the same order.
  template <typename T = std::size_t>
  T choice(Text key, Text fallback, const std::vector<Text>& words, Text help) {
    return static_cast<T>(parse_word(key, text(key, fallback, range(words), help), words));
  }
  bool flag(Text key, bool fallback, Text help);
  /// A value that the caller parses.
  Text text(Text key, Text fallback, std::string allowed, Text help);
  /// Gives the canonical spelling and the settings of the last value read, which is itself a spec.
  void nest(std::string canonical, std::vector<Setting> settings);

  /// What follows a `+`. It is an error unless the method takes it.
  std::optional<std::string> take_second_stage() { return std::exchange(second_stage_, {}); }
  bool has_second_stage() const noexcept { return second_stage_.has_value(); }

  Text name() const noexcept { return given_.name; }
  Defaults defaults() const noexcept { return defaults_; }
  const std::vector<SpecWord>& words() const noexcept { return given_.words; }
  const Description& description() const noexcept { return description_; }
  /// Sorted keys, normalised values, no defaults. Saved states and ranks compare this string.
  std::string canonical() const;
  /// The method's name and every parameter, with those of a nested spec in place of its text.
  std::vector<Setting> settings() const;

 private:
  struct Tuning {
    Text value, unless;
  };
  struct Revision {
    Text value, if_tuned;
  };

  const SpecWord* find(Text key) const;
  bool sets(Text keys) const;  ///< any of them
  void describe_parameter(Text key, Text fallback, std::string allowed, Text help);
  Text default_under(Defaults defaults, Text key, Text fallback) const;
  /// The value of a parameter that the spec leaves open, which `defaults=` can change.
  Text resolve(Text key, Text fallback) const;
  /// Whether the canonical spec names a given parameter even at its default.
  bool is_kept(Text key) const;
  static std::string range(std::uint64_t min, std::uint64_t max);
  static std::string range(double min, double max);
  static std::string range(const std::vector<Text>& words);

  SpecStage given_;
  Defaults defaults_;
  std::optional<std::string> second_stage_;
  std::map<Text, Tuning> tunings_;
  std::map<Text, Revision> revisions_;
  Description description_;
  std::vector<Setting> settings_;
  std::map<std::string, std::vector<Setting>> nested_;
};

// Parameters that several methods share.

/// `keep`, `min_count`, `delay`, `warmup`, `schedule`.
void read_keep(Spec& spec, Pipeline& pipeline, Spec::Text fallback);
/// `values`.
ValueCoding read_values(Spec& spec, Spec::Text fallback = "f32");
/// `bucket`.
std::size_t read_bucket(Spec& spec, Spec::Text fallback);
/// `rotation`: 0 or a power of two.
std::size_t read_rotation(Spec& spec, Spec::Text fallback, std::size_t max, Spec::Text help);
/// A number of steps or elements.
std::uint64_t read_count(Spec& spec, Spec::Text key, Spec::Text fallback, Spec::Text help);
/// `decay`.
float read_decay(Spec& spec, Spec::Text fallback = "1");

struct FeedbackDefaults {
  bool enabled = true;
  Spec::Text decay = "1";
};
/// `feedback`, `decay`.
void read_feedback(Spec& spec, Pipeline& pipeline, const FeedbackDefaults& defaults = {});
/// `delay`, which in training compensates. See Spec::tune for `unless`.
OnDelay read_delay(Spec& spec, Spec::Text unless = "keep");
/// `force`. Unless it is set, rejects a biased pipeline that has no error feedback.
void require_feedback(Spec& spec, const Pipeline& pipeline, bool is_biased = true);

struct ExemptionDefaults {
  Spec::Text dense_below = "0";
  bool has_dense_vectors = true;
};
/// `dense_below`, `dense_vectors`, `start`.
void read_exemptions(Spec& spec, Pipeline& pipeline, const ExemptionDefaults& defaults = {});

}  // namespace gradwire::lossy
