// Memory that the process sets aside, so that a rank that runs out can still tell its peers and
// take the messages that are on their way to it.
#pragma once

#include "gradwire/error.h"

namespace gradwire::mpi {

/// Sets it aside, unless that has been done or is impossible. Its pages are never touched.
void keep_reserve() noexcept;
/// Frees it, and returns whether there was any.
bool release_reserve() noexcept;

/// Returns the exception that is being handled, as an Error that the peers can hear of. If memory
/// has run out, it frees the reserve.
Error current_error();

}  // namespace gradwire::mpi
