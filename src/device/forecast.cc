#include "device/forecast.h"

#include <algorithm>
#include <span>

namespace gradwire::device {

void Forecast::note(u32 words) { recent_[seen_++ % recent_.size()] = words; }

u64 Forecast::capacity(u64 raw_words) const {
  const std::span known(recent_.data(), std::min<u64>(seen_, recent_.size()));
  const auto [least, most] = std::ranges::minmax(known);
  return u64{most} + (most - least) / 2 + raw_words / 256 + 64;
}

}  // namespace gradwire::device
