// What a loop has done since its last backward pass began. A rank that has run out of data runs no
// loop, so it follows an active rank's journal, and the state that the ranks share stays equal.
#pragma once

#include <variant>

#include "base/bytes.h"
#include "training/momenta.h"
#include "training/readings.h"

namespace gradwire::training {

struct Journal {
  struct Look {
    std::vector<Sight> sights;
    Samples cleared;
  };
  struct StepBegin {
    Numbers given;
    Numbers missing;
  };
  struct StepEnd {};
  struct Discard {
    Numbers tensors;
  };
  using Event = std::variant<Look, StepBegin, Steps, StepEnd, Discard>;

  Bytes bytes() const;
  /// Throws Error(corrupt) unless the bytes are a journal of so many tensors.
  static Journal parse(ByteSpan bytes, std::size_t tensors);

  std::optional<double> loss_scale;
  Numbers held;
  std::vector<Momenta::Choice> momenta;  ///< It has one for each tensor.
  std::vector<Event> events;
};

/// A collective, in which active ranks offer their journals and the others none. A rank that
/// `has_missed` events gets that of the first rank that has not, or else of the first active one.
Bytes share_journal(const Bytes& own, bool has_missed, unsigned rank, const Maximum& maximum);

}  // namespace gradwire::training
