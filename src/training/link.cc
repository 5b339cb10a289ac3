#include "training/link.h"

namespace gradwire::training {

bool coding_pays(const CodingCase& of) {
  // A coded exchange also has headers and buffers to handle, which the coder's time leaves out.
  constexpr double kOverhead = 4.0 / 3;
  const double busy_s = kOverhead * of.coding_s;
  const double saved_s = (1 - of.size_fraction) * of.link_s - of.delay_s;
  // The coder works while the link does, so it must keep up with that.
  const bool keeps_up = busy_s + of.size_fraction * of.transport_s + of.delay_s < of.link_s;
  return keeps_up && saved_s > (of.competes ? busy_s : 0);
}

}  // namespace gradwire::training
