// What follows from the options alone.
#include <cmath>

#include "base/fail.h"
#include "lossy/quantise/quantise.h"

namespace gradwire::lossy {
namespace {

using enum QuantiserKind;

constexpr bool has_scales(QuantiserKind kind) noexcept {
  return kind != natural && kind != bf16 && kind != f16;
}

}  // namespace

void check_options(const QuantiseOptions& options) {
  constexpr auto kInvalid = ErrorKind::invalid_argument;
  if (options.kind > e5m2)
    fail(kInvalid, "quantise: kind {} is unknown", static_cast<int>(options.kind));
  if (options.kind == uniform) {
    if (options.levels < 1 || options.levels > 32767)
      fail(kInvalid, "quantise: levels must be 1 to 32767, not {}", options.levels);
    if (options.norm != Norm::max && options.norm != Norm::l2)
      fail(kInvalid, "quantise: norm of uniform must be max or l2");
  }
  if (options.kind == sign && options.norm != Norm::l1 && options.norm != Norm::l2)
    fail(kInvalid, "quantise: norm of sign must be l1 or l2");
  const float clip = options.clip_deviations;
  if (options.kind == ternary && clip != 0 && !(clip >= 1 && std::isfinite(clip)))
    fail(kInvalid, "quantise: clip_deviations must be 0 (none) or at least 1, not {}", clip);
}

std::size_t scale_count(const QuantiseOptions& options, std::size_t n) noexcept {
  if (!has_scales(options.kind) || n == 0) return 0;
  if (options.bucket_values == 0) return 1;
  return n / options.bucket_values + (n % options.bucket_values != 0 ? 1 : 0);
}

}  // namespace gradwire::lossy
