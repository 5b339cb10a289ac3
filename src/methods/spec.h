// How a method declares and reads the parameters of its spec string.
#pragma once

#include <cstdint>
#include <list>
#include <map>
#include <optional>
#include <utility>

#include "base/spec.h"
#include "lossy/coder/pipeline.h"

namespace gradwire::lossy {

/// What the parameters whose default is `auto` resolve to. See Spec::tune.
enum class Defaults : std::uint8_t {
  plain,  ///< those of release 0.1.0: for its checkpoints, files, and inner methods
  tuned,  ///< for training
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
    std::vector<std::string> dropped;  ///< see SpecInfo::dropped_defaults
  };

  explicit Spec(SpecStage given, Defaults defaults = Defaults::plain,
                std::optional<std::string> second_stage = {})
      : given_(std::move(given)), defaults_(defaults), second_stage_(std::move(second_stage)) {}

  void describe(Text summary, Text traits, Text source, Text usage = {});
  /// The method works and keeps its name, but is not recommended for real training.
  void mark_experimental() { description_.is_experimental = true; }
  /// Makes `auto` the default of parameters that are read later. It stands for `values`, a literal
  /// such as "a=1,b=2", under Defaults::tuned, unless the spec sets one of `unless` ("a/c"), and
  /// otherwise for the fallback of the read. Checkpoints depend on both: changing a released one
  /// takes a new Defaults.
  void tune(Text values, Text unless = {});
  /// Gives a parameter that is read later this value, but only with `defaults=tuned` in the spec.
  void tune_on_request(Text key, Text value);
  /// Whether the spec sets a parameter, or asks for its plain default with `defaults=plain`.
  bool states(Text key) const { return sets(key) || stated_defaults() == Defaults::plain; }
  /// Reads `defaults`, if anything is tuned. The registry calls it after the method's own reads.
  void read_defaults();
  /// Takes over Description::dropped of a method inside this one.
  void note_dropped(const std::vector<std::string>& dropped) { description_.dropped = dropped; }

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
  /// Gives the canonical spelling of such a value.
  void respell(Text key, std::string value);

  /// What follows a `+`. It is an error unless the method takes it.
  std::optional<std::string> take_second_stage() { return std::exchange(second_stage_, {}); }
  bool has_second_stage() const noexcept { return second_stage_.has_value(); }

  Text name() const noexcept { return given_.name; }
  const std::vector<SpecWord>& words() const noexcept { return given_.words; }
  const Description& description() const noexcept { return description_; }
  /// Sorted keys, normalised values, no defaults. Saved states and ranks compare this string.
  std::string canonical() const;

 private:
  struct Tuning {
    Text value, unless, plain;
  };

  bool sets(Text keys) const;  ///< any of them
  std::optional<Defaults> stated_defaults() const;
  /// Writes a parameter out, so that the canonical spec needs no `defaults`.
  void imply(Text key, Text value);
  /// The value of a tuned parameter that the spec leaves open.
  Text resolve(Text key, const Tuning& tuning);
  static std::string range(std::uint64_t min, std::uint64_t max);
  static std::string range(double min, double max);
  static std::string range(const std::vector<Text>& words);

  SpecStage given_;
  Defaults defaults_;
  std::optional<std::string> second_stage_;
  std::map<Text, Tuning> tunings_;
  Description description_;
  std::list<std::string> spellings_;  ///< that `given_` refers to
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
/// `delay`, which in training compensates unless the spec sets the parameter `unless`.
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
