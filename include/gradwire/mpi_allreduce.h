/* MPI_Allreduce for C programs. It belongs to the target gradwire::mpi. See docs/guide/mpi.md. */
#ifndef GRADWIRE_MPI_ALLREDUCE_H_
#define GRADWIRE_MPI_ALLREDUCE_H_

#include <mpi.h>

#ifdef __cplusplus
extern "C" {
#endif

/* Takes the place of MPI_Allreduce, on all ranks of a call. A sum of at least 8 KiB of MPI_FLOAT or
 * MPI_DOUBLE in host memory, on an intracommunicator, is that of gradwire::mpi::allreduce with its
 * defaults and no time limit. Any other call goes to PMPI_Allreduce.
 *
 * An error goes to the communicator's error handler. If that returns, so does this function, with a
 * code for which MPI_Error_string gives the reason. */
int gradwire_mpi_allreduce(const void* sendbuf, void* recvbuf, int count, MPI_Datatype datatype,
                           MPI_Op op, MPI_Comm comm);

#ifdef __cplusplus
}
#endif

#endif /* GRADWIRE_MPI_ALLREDUCE_H_ */
