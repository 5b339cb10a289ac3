// The randomness of one simulated run, and the record of what happened in it.
#pragma once

#include <array>
#include <chrono>
#include <cmath>
#include <cstdint>
#include <initializer_list>
#include <map>
#include <string>
#include <string_view>

namespace gradwire::simulator {

/// Simulated time counts from the start of a run.
using Time = std::chrono::nanoseconds;
inline constexpr Time kNever = Time::max();

inline double in_seconds(Time time) { return std::chrono::duration<double>(time).count(); }
inline Time from_seconds(double seconds) { return Time(std::llround(1e9 * seconds)); }

/// Each run has two processes, which are numbered 0 and 1.
template <typename Value>
using PerProcess = std::array<Value, 2>;

/// Counts the seeds that have reached each rare event.
using Events = std::map<std::string_view, std::uint64_t>;

class Seed {
 public:
  explicit Seed(std::uint64_t number) : number_(number), state_(mix(number)) {}

  /// This is the output function of SplitMix64.
  static std::uint64_t mix(std::uint64_t value) {
    value = (value ^ value >> 30U) * 0xBF58476D1CE4E5B9;
    value = (value ^ value >> 27U) * 0x94D049BB133111EB;
    return value ^ value >> 31U;
  }

  std::uint64_t bits() { return mix(state_ += 0x9E3779B97F4A7C15); }
  std::size_t below(std::size_t end) { return bits() % end; }
  bool one_in(std::size_t count) { return count > 0 && below(count) == 0; }
  template <typename Value>
  Value among(std::initializer_list<Value> values) {
    return std::data(values)[below(values.size())];
  }
  /// Every order of magnitude between the bounds is equally likely.
  std::size_t between(double low, double high) {
    return static_cast<std::size_t>(
        low * std::pow(high / low, static_cast<double>(bits() >> 11U) * 0x1p-53));
  }
  Time between(Time low, Time high) {
    return Time(between(static_cast<double>(low.count()), static_cast<double>(high.count())));
  }

  std::uint64_t number() const { return number_; }

  /// Two runs of a seed must trace the same values.
  void trace(std::uint64_t value) { digest_ = mix(digest_ + value); }
  std::uint64_t digest() const { return digest_; }
  /// `event` must be a literal.
  void reach(std::string_view event) { events_[event] = 1; }
  const Events& events() const { return events_; }

  /// Prints the seed and ends the program, because the simulated threads cannot be unwound.
  [[noreturn]] void fail(const std::string& finding) const;

 private:
  std::uint64_t number_, state_, digest_ = 0;
  Events events_;
};

/// Half of the seeds stand for an older NCCL, which does not name its operations.
inline bool has_hints(const Seed& seed) { return seed.number() % 4 >= 2; }

}  // namespace gradwire::simulator
