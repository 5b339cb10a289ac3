#include "device/forecast.h"

#include <algorithm>
#include <span>

namespace gradwire::device {

void Forecast::note(u32 words) { recent_[seen_++ % recent_.size()] = words; }

u64 Forecast::capacity(u64 raw_words) const {
  const std::span known(recent_.data(), std::min<u64>(seen_, recent_.size()));
  const auto [least, most] = std::ranges::minmax(known);
  // The spread covers sizes that vary with the batch, as the zeros behind a ReLU do. The share of
  // the raw bytes covers a drift, and is larger while few sizes are known.
  const u64 drift = raw_words / 256 + (raw_words / 64 >> smaller<u64>(seen_ / 4, 63));
  return u64{most} + (most - least) / 4 + drift + 64;
}

}  // namespace gradwire::device
