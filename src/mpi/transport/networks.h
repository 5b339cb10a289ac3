// Finds out whether MPI has a choice of networks on this node.
#pragma once

namespace gradwire::mpi {

/// True if at most one network device can carry this process's messages to other hosts, and false
/// in doubt. Open MPI pairs the devices of two hosts one to one, so the peer's do not matter.
///
/// Devices that Open MPI has been told to leave out do not count.
bool has_one_network();

}  // namespace gradwire::mpi
