// The bytes of GradientAverager::save, as docs/spec/exchange-protocol.md 9.8 describes them.
#pragma once

#include <optional>
#include <string>
#include <vector>

#include "base/bytes.h"
#include "gradwire/lossy.h"
#include "training/history.h"

namespace gradwire::training::host {

struct SavedAverager {
  /// Throws corrupt, truncated or unsupported. The result refers to `bytes`.
  static SavedAverager parse(ByteSpan bytes);
  /// Returns all that precedes `state`.
  Bytes head() const;

  /// These count the successful steps of the whole run. Version 1 has none.
  std::optional<std::uint64_t> steps;
  /// It has no nodes under a lossless spec, and the later members are then empty too.
  LocalGroup group;
  std::vector<std::string> names;  ///< It has an entry for each of the group's coders.
  History history;
  ByteSpan state;  ///< These are the bytes of LossyState::save.
};

}  // namespace gradwire::training::host
