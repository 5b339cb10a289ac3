// Decides for each piece whether coding it makes the transfer shorter.
//
// On a slow link it does for every piece. On a link that is about as fast as the cores, coding
// shortens the link's queue until the rule leaves pieces as they are, so a share of them is coded.
#pragma once

#include <cstddef>

namespace gradwire::transport {

class CodingRule {
 public:
  /// For a link of unknown rate, for which a WaitMeter has measured the wait. `threads` is how many
  /// can code at the same time.
  bool pays_with_wait(double wait_s_per_byte, double threads);
  /// For a link of known rate. Coding is free while the link is busy with the `bytes_ahead`, and it
  /// pays even on an idle link if it takes less time than the saved bytes would.
  bool pays_at_rate(double link_bytes_per_s, std::size_t piece_bytes, std::size_t bytes_ahead,
                    double threads);

  /// Records that coding a piece took `seconds` and gave `payload_bytes`.
  void record_coding(std::size_t piece_bytes, std::size_t payload_bytes, double seconds);

 private:
  bool is_probe_due();

  double coding_s_per_byte_ = 0;  ///< Every piece is coded until this is known.
  double saved_fraction_ = 0;
  unsigned skipped_in_a_row_ = 0;
};

}  // namespace gradwire::transport
