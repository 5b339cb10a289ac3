#!/usr/bin/env bash
# Builds the programs of `make papers`: scripts/build_papers.sh [cmake arguments].
# The example is built as a user's program is, against an installed copy of the library. Without
# MPI it is left out, which scripts/papers.sh explains.
set -euo pipefail
cd "$(dirname "$0")/.."
source scripts/tools.sh
options=("$@" --no-warn-unused-cli -DGRADWIRE_{BENCH,MPI}=AUTO -DGRADWIRE_{CLI,PYTHON,TESTS}=OFF)
prefix=$PWD/build/papers/prefix

# MPI is searched anew, because the programs must match the `mpirun` that is now on the PATH.
scripts/build.sh release gennorm_bench -U 'MPI*' "${options[@]}"
if [[ $(cmake --build build/release --target help) != *gradwire_mpi:* ]]; then
  rm -f build/papers/mpi_train
  exit 0
fi
scripts/build.sh release gradwire_mpi "${options[@]}"
cmake --install build/release --component library --prefix "$prefix" >/dev/null
wrapper=$(grep '^MPI_CXX_COMPILER:' build/release/CMakeCache.txt)
cmake -S examples -B build/papers -G Ninja -U 'MPI*' "-D$wrapper" -DCMAKE_PREFIX_PATH="$prefix" \
  >/dev/null
cmake --build build/papers --target mpi_train
