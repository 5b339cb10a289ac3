// What the ranks of a failed transaction say of it, and the one error that they all throw.
#pragma once

#include <span>
#include <string>

#include "gradwire/error.h"

namespace gradwire::mpi {

/// How a rank has ended.
struct Ending {
  enum class Cause : std::uint8_t {
    success = 0,
    own = 1,
    peer = 2,
    arguments = 3,  ///< It has refused the call before it began.
    node = 4,       ///< It has refused its node's gradient, and `what` begins with that node.
  };
  Cause cause = Cause::success;
  ErrorKind kind = ErrorKind::transport;
  std::string what = {};  // NOLINT(*-redundant-member-init): designated initializers may omit it

  std::string text() const;
  static Ending parse(const std::string& text);
};

/// A rank's words: its call, and how it has ended.
struct Words {
  std::string hello;
  Ending ending;
};

/// The first rank that has refused its arguments; else the first one whose call is another than
/// rank 0's, which makes the other's messages look damaged; else the first that has failed by
/// itself; else whatever made a rank stop.
Error judge(std::span<const Words> ranks, const std::string& call);

}  // namespace gradwire::mpi
