// Calls of MPI that need no communicator of the library's own.
#pragma once

#include <cstddef>
#include <mpi.h>
#include <mutex>
#include <optional>

#include "gradwire/dtype.h"
#include "gradwire/error.h"

namespace gradwire::mpi {

/// MPI itself has failed, or this rank cannot follow the others any more: the communicator is of no
/// use from here on.
class Broken : public Error {
 public:
  explicit Broken(const std::string& message) : Error(ErrorKind::transport, message) {}
};

/// Throws Broken unless a call has returned MPI_SUCCESS.
void check(int code, const char* call);

bool is_finalized();
/// Tells whether MPI is running, and this is an intracommunicator.
bool is_usable(MPI_Comm comm);
/// Throws invalid_argument, with the reason, unless it is.
void check_usable(MPI_Comm comm);

/// Returns why no second thread may call MPI, or null if one may.
const char* obstacle_to_threads();

/// The threads of several averagers and their caller may all need MPI. Unless it allows concurrent
/// calls, each holds this lock during a call that does not wait.
std::unique_lock<std::recursive_mutex> take_turn();

/// Returns nothing for a type that the library cannot add.
std::optional<DType> dtype_of(MPI_Datatype datatype);
std::string name_of(MPI_Datatype datatype);

/// Calls PMPI_Allreduce, since the program may have redirected MPI_Allreduce to this library.
int plain_allreduce(const void* sendbuf, void* recvbuf, int count, MPI_Datatype datatype, MPI_Op op,
                    MPI_Comm comm);
/// Collective, and waits as MPI does. Tells whether the communicator has several ranks, and this is
/// true on all.
bool is_true_on_several(bool is_true, MPI_Comm comm);
/// Calls the communicator's error handler, with a code that has the error's text, and returns that.
int raise_error(MPI_Comm comm, const Error& error);

/// Returns a length for MPI, or throws `limit`.
int to_int(std::size_t bytes);

/// Tells whether all of them have ended. They are then null.
bool all_ended(MPI_Request* requests, std::size_t n);

}  // namespace gradwire::mpi
