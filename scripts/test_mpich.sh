#!/usr/bin/env bash
# scripts/test_mpich.sh [cmake arguments] runs the tests of GradientAverager under Debian's MPICH,
# which `scripts/setup.sh mpich` installs.
set -euo pipefail
cd "$(dirname "$0")/.."
command -v mpiexec.mpich >/dev/null || { echo "needs MPICH: scripts/setup.sh mpich" >&2 && exit 1; }
scripts/build.sh release mpi_mpich_test "$@"
# Containers may lack the right to read another process's memory, which UCX would use.
export UCX_TLS=self,posix
mpiexec.mpich -n 3 build/release/tests/mpi_mpich_test --gtest_brief=1
mpiexec.mpich -n 2 build/release/tests/mpi_mpich_test --gtest_brief=1 --serialized
