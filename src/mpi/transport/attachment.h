// What the library keeps on a user's communicator, and how it hears of MPI_Finalize.
#pragma once

#include <memory>
#include <mpi.h>

namespace gradwire::mpi {

/// Returns what `attach` has put on the communicator, or null.
std::shared_ptr<void> attachment_of(MPI_Comm comm);
/// MPI keeps the object until the communicator is freed.
void attach(MPI_Comm comm, std::shared_ptr<void> object);
/// Has MPI_Finalize call the function first, while MPI is still usable. Only the first call counts.
void at_finalize(void (*function)() noexcept);

}  // namespace gradwire::mpi
