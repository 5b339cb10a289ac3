// Reads the structure of a pickle. Nothing is imported or called: calls are only recorded.
#pragma once

#include <cstdint>
#include <deque>
#include <string_view>
#include <vector>

#include "files/formats/cursor.h"
#include "formats/parser.h"
#include "library.h"

namespace gradwire::cli {

/// Refers to other values by their index in Pickle::values; there may be cycles.
struct PickleValue {
  enum class Kind {
    other,
    constant,
    integer,
    negative,
    real,
    string,
    global,
    container,
    call,
    persistent_id,
  };

  Kind kind = Kind::other;
  std::uint64_t number = 0;  ///< of an integer that is not negative
  /// A string, a global's name without its module, "None", "True" or "False", or the pickled bytes
  /// of a negative or real number.
  std::string_view text;
  std::vector<std::uint32_t> items;   ///< of a list or tuple
  std::vector<std::uint32_t> pairs;   ///< keys and values of a mapping, alternating
  std::vector<std::uint32_t> inputs;  ///< a call's callee, arguments and state; a persistent id
};

struct Pickle {
  std::deque<PickleValue> values;
  std::uint32_t root = 0;
  Parser parser = Parser::current;
};

/// Reads one pickle of protocol 2 to 5; its strings point into the input. The numbers of long lists
/// become values of kind `other`. Throws Error(corrupt), or Error(limit) for many millions of
/// other objects.
Pickle read_pickle(Cursor& in, Parser parser = Parser::current);

}  // namespace gradwire::cli
