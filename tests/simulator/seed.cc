#include "seed.h"

#include <cstdlib>
#include <iostream>

namespace gradwire::simulator {

void Seed::fail(const std::string& finding) const {
  std::cout << "seed " << number_ << ": " << finding << '\n' << std::flush;
  std::_Exit(1);
}

}  // namespace gradwire::simulator
