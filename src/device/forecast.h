// NCCL needs a message's length on the host before the device has coded it. Sender and receiver
// both know its earlier lengths, and derive the same capacity from them.
#pragma once

#include <array>

#include "device/simt.h"

namespace gradwire::device {

class Forecast {
 public:
  bool is_known() const { return seen_ > 0; }
  void note(u32 words);
  /// Returns the words to send of a message whose values take `raw_words` uncoded.
  u64 capacity(u64 raw_words) const;

 private:
  std::array<u32, 16> recent_{};
  u64 seen_ = 0;
};

}  // namespace gradwire::device
