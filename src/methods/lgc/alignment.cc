#include "methods/lgc/alignment.h"

#include <algorithm>
#include <bit>
#include <cmath>
#include <limits>

#include "base/fail.h"

namespace gradwire::lossy {
namespace {

double dot_in_order(std::span<const float> a, std::span<const float> b) noexcept {
  double sum = 0;
  for (std::size_t i = 0; i < a.size(); ++i) sum += double{a[i]} * double{b[i]};
  return sum;
}

}  // namespace

void Alignment::add_tensor(std::size_t count) {
  counts_.push_back(count);
  units_.resize(units_.size() + count);
}

void Alignment::fit(std::span<const float> values) {
  std::size_t at = 0;
  for (const std::size_t count : counts_) {
    const auto tensor = values.subspan(at, count);
    const double rms = std::sqrt(dot_in_order(tensor, tensor) / static_cast<double>(count));
    for (const float value : tensor) units_[at++] = std::copysign(static_cast<float>(rms), value);
  }
}

std::size_t Alignment::bytes() const noexcept {
  std::size_t total = 0;
  for (const std::size_t count : counts_) total += sizeof(float) + ((count + 7) / 8);
  return total;
}

void Alignment::write(ByteWriter& out) const {
  std::size_t at = 0;
  for (const std::size_t count : counts_) {
    out.u32(std::bit_cast<std::uint32_t>(std::fabs(units_[at])));
    Bytes signs((count + 7) / 8);
    for (std::size_t i = 0; i < count; ++i)
      if (std::signbit(units_[at++])) signs[i / 8] |= static_cast<std::uint8_t>(1U << (i % 8));
    out.bytes(signs);
  }
}

void Alignment::read(ByteReader& in) {
  std::size_t at = 0;
  for (const std::size_t count : counts_) {
    const auto scale = std::bit_cast<float>(in.u32("scale"));
    if (scale < 0 || !std::isfinite(scale))
      fail(ErrorKind::corrupt, "scale: {} is negative or not finite", scale);
    const ByteSpan signs = in.bytes("signs", (count + 7) / 8);
    for (std::size_t i = 0; i < count; ++i)
      units_[at++] = (signs[i / 8] & (1U << (i % 8))) != 0 ? -scale : scale;
  }
}

void Alignment::normalise(std::span<float> values) const noexcept {
  // Another rank's values may be arbitrarily larger than the leader's.
  constexpr float kLimit = 16;
  for (std::size_t i = 0; i < values.size(); ++i)
    values[i] = units_[i] == 0 ? 0 : std::clamp(values[i] / units_[i], -kLimit, kLimit);
}

void Alignment::restore(std::span<float> values) const noexcept {
  for (std::size_t i = 0; i < values.size(); ++i) values[i] *= units_[i];
}

float least_squares_gain(std::span<const float> target, std::span<const float> basis) noexcept {
  const double norm = dot_in_order(basis, basis);
  const double gain = norm > 0 ? dot_in_order(target, basis) / norm : 0;
  return std::fabs(gain) <= double{std::numeric_limits<float>::max()} ? static_cast<float>(gain)
                                                                      : 0;
}

void scale_to_unit_peak(std::span<float> values) noexcept {
  float peak = 0;
  for (const float value : values) peak = std::max(peak, std::fabs(value));
  if (peak == 0) return;
  for (float& value : values) value /= peak;
}

float coarsened(float value) noexcept {
  constexpr std::uint32_t kUnit = 1U << 20U;  // of the last bit that is kept
  if (!std::isfinite(value)) return value;
  return std::bit_cast<float>((std::bit_cast<std::uint32_t>(value) + (kUnit / 2)) & ~(kUnit - 1));
}

}  // namespace gradwire::lossy
