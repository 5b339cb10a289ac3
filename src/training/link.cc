#include "training/link.h"

namespace gradwire::training {

bool coding_pays(const CodingCase& of) {
  // A coded exchange also has headers and buffers to handle, which the coder's time leaves out.
  constexpr double kOverhead = 4.0 / 3;
  return (1 - of.size_fraction) * of.link_s > kOverhead * of.coding_s;
}

}  // namespace gradwire::training
