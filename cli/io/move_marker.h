// The mark in a folder that --rm has begun to empty. It tells the same command, when it is
// repeated, that the files which are missing there have reached their output.
#pragma once

#include <string>
#include <string_view>

namespace gradwire::cli {

inline constexpr std::string_view kMoveMarkerName = ".gradwire-move";

struct Move {
  std::string folder;
  std::string output;  ///< empty if the outputs stay in the folder
  bool compresses = false;

  bool has_begun() const;
  /// Call it before the first file is removed. Throws Error(io).
  void begin() const;
  void end() const;
};

}  // namespace gradwire::cli
