// Whether lossless coding saves time on a link. The C++ and Python front ends both go by this.
#pragma once

namespace gradwire::training {

/// The times are in seconds for each uncoded byte that a link carries in one direction.
struct CodingCase {
  double link_s = 0;         ///< This is for sending it.
  double coding_s = 0;       ///< This is for encoding and decoding it, on all threads that do so.
  double size_fraction = 1;  ///< Coding leaves this share of the bytes.
  double transport_s = 0;    ///< The coding threads also take so long for each byte that they send.
  double delay_s = 0;        ///< Coding adds this much waiting, such as for a vote on checksums.
  /// The coder takes its time from other work, such as a backward pass, and not from waiting.
  bool competes = false;
};

bool coding_pays(const CodingCase& of);

}  // namespace gradwire::training
