// Helpers that accumulate ExchangeStats.
#pragma once

#include <chrono>

#include "gradwire/exchange.h"

namespace gradwire::exchange {

/// Adds the duration of a scope to `seconds`.
class Timer {
 public:
  explicit Timer(double& seconds) : seconds_(seconds), start_(Clock::now()) {}
  ~Timer() { seconds_ += std::chrono::duration<double>(Clock::now() - start_).count(); }
  Timer(const Timer&) = delete;
  Timer& operator=(const Timer&) = delete;

 private:
  using Clock = std::chrono::steady_clock;
  double& seconds_;
  Clock::time_point start_;
};

/// What each rank sends in an uncompressed all-reduce of `bytes`. Lossy methods count it as their
/// original bytes however they aggregate, so that their size fractions can be compared.
constexpr std::uint64_t dense_all_reduce_bytes(std::uint64_t bytes, unsigned world) noexcept {
  return 2 * bytes * (world - 1) / world;
}

inline void add(WayBytes& total, const WayBytes& bytes) noexcept {
  total.original += bytes.original;
  total.payload += bytes.payload;
  total.headers += bytes.headers;
}

inline void add(LossyBytes& total, const LossyBytes& bytes) noexcept {
  total.elements += bytes.elements;
  total.asked += bytes.asked;
  total.selected += bytes.selected;
  total.index += bytes.index;
  total.values += bytes.values;
  total.frames += bytes.frames;
  total.exact += bytes.exact;
}

}  // namespace gradwire::exchange
