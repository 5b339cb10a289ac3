// Makes the real codec take simulated time, roughly that of a server core at 2 GHz.
#pragma once

#include "machine.h"
#include "transport/codec.h"

namespace gradwire::simulator {

/// The encoders also report that time in their samples, by which the sender decides what to code.
transport::Codec timed_codec(Machine& machine, const transport::Codec& codec);

}  // namespace gradwire::simulator
