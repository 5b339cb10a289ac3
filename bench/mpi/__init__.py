"""All-reduces over MPI, beside MPI_Allreduce."""
