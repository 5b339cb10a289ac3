#include "training/link.h"

namespace gradwire::training {

bool coding_pays(const CodingCase& of) {
  // A coded exchange also copies, adds and calls the transport, which the coder's time leaves out.
  constexpr double kOverhead = 4.0 / 3;
  const double busy_s = kOverhead * of.coding_s;
  const double saved_s = (1 - of.size_fraction) * of.link_s - of.delay_s;
  if (of.competes) return busy_s < saved_s;
  // Otherwise the coder works while the link does, and only has to keep up with it.
  constexpr double kHeadroom = 2;
  return saved_s > 0 && kHeadroom * busy_s + of.delay_s < of.link_s;
}

}  // namespace gradwire::training
