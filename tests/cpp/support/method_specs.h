// For tests that run every method.
#pragma once

#include <string_view>

#include "gradwire/methods.h"

namespace gradwire::testing {

/// The method's name, with the parameters that it requires.
inline std::string_view spec_of(const Method& method) {
  return method.name == "threshold" ? "threshold(bound=0.01)" : method.name;
}

}  // namespace gradwire::testing
