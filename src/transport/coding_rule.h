// Decides for each piece whether coding it makes the transfer shorter.
//
// Coding is free while the link is still busy with earlier bytes, and it pays even on an idle link
// if it takes less time than the saved bytes would. So a piece is coded if
//
//     time to code it  <  (bytes ahead of it + bytes saved) / link rate.
//
// On a slow link that holds for every piece. On a link that is faster than the cores, a piece goes
// out as it is whenever the link would otherwise run dry, and the time that the link needs for it
// is used to code the next ones.
#pragma once

#include <cstddef>

namespace gradwire::transport {

class CodingRule {
 public:
  /// `bytes_ahead` wait for the link already. `threads` is how many can code at the same time.
  bool should_code(std::size_t piece_bytes, std::size_t bytes_ahead, double threads);

  /// Records that coding a piece took `seconds` and gave `payload_bytes`.
  void record_coding(std::size_t piece_bytes, std::size_t payload_bytes, double seconds);
  /// Sets the link's rate. Zero means unknown and is ignored.
  void record_link_rate(double bytes_per_s);

 private:
  // Until both times are known, every piece is coded.
  double coding_s_per_byte_ = 0;
  double link_s_per_byte_ = 0;
  double saved_fraction_ = 0;
  unsigned skipped_in_a_row_ = 0;
};

}  // namespace gradwire::transport
