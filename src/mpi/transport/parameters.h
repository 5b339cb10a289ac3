// Reads the settings that Open MPI runs with.
#pragma once

#include <string>

namespace gradwire::mpi {

/// Returns a parameter whose value is a string, such as "btl_tcp_if_include", wherever it was set:
/// in mpirun's arguments, the environment or a parameter file. It is empty if it has no value, and
/// under any other MPI.
std::string open_mpi_parameter(const std::string& name);

}  // namespace gradwire::mpi
