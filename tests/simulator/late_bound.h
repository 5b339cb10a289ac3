// How long the plugin may take for a sharded job whose ranks are late.
#pragma once

#include "program.h"

namespace gradwire::simulator {

/// Returns the bound on the warm steps of a program from draw_late_program(). It follows from the
/// program alone, so a slower plugin cannot loosen it.
Time max_warm_time(const Program& program);

}  // namespace gradwire::simulator
