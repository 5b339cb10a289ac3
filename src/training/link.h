// Whether lossless coding saves time on a link. The GPU's planner and Python go by this.
#pragma once

namespace gradwire::training {

/// The times are in seconds for each uncoded byte that a link carries in one direction.
struct CodingCase {
  double link_s = 0;         ///< This is for sending it.
  double coding_s = 0;       ///< This is for encoding and decoding it, on all threads that do so.
  double size_fraction = 1;  ///< Coding leaves this share of the bytes.
};

/// The coder takes its time from other work, such as a backward pass.
bool coding_pays(const CodingCase& of);

}  // namespace gradwire::training
