// Finds out whether MPI has a choice of networks on this node.
#pragma once

namespace gradwire::mpi {

/// True if at most one network device can carry this process's messages to other hosts, and false
/// in doubt. Open MPI pairs the devices of two hosts one to one, so the peer's do not matter.
///
/// Open MPI's selection of devices counts if it is in the environment, where mpirun puts its
/// `--mca` arguments. One in a parameter file is not seen. MPI's tool interface would report it,
/// but starting that loads all of Open MPI's components and overwrites the program's thread level.
bool has_one_network();

}  // namespace gradwire::mpi
