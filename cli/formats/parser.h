// The generations of the code that finds the tensors in a file.
#pragma once

namespace gradwire::cli {

/// Deltas find their references by name, so those of earlier releases need the parser that they
/// were made with. Each one has the differences of those above it too.
enum class Parser {
  current,
  /// Knows only strings and natural numbers as keys, gives up on long lists and on deflated
  /// torch.save files, and lists every view with gaps as a copy.
  release_0_3,
  /// Lists tensors in memory order, as NAME.T or NAME.permuted, and no copies.
  legacy,
  /// With the minizip of Debian 12, it also missed what needs zip64.
  legacy_without_zip64,
};

}  // namespace gradwire::cli
