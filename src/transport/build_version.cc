// This file is compiled by itself, because its macro changes with every edit of a protocol.
#include "transport/options.h"

#ifndef GRADWIRE_REVISION
#define GRADWIRE_REVISION "unknown"  // NOLINT(*-macro-usage)
#endif

namespace gradwire::transport {

std::string build_version() { return std::string(GRADWIRE_VERSION) + "+" + GRADWIRE_REVISION; }

}  // namespace gradwire::transport
