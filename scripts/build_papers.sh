#!/usr/bin/env bash
# Builds the two programs of `make papers`: scripts/build_papers.sh [cmake arguments].
# The example is built as a user's program is, against an installed copy of the library.
set -euo pipefail
cd "$(dirname "$0")/.."
source scripts/tools.sh
options=("$@" -DGRADWIRE_{BENCH,MPI}=ON -DGRADWIRE_{CLI,PYTHON,TESTS}=OFF)
prefix=$PWD/build/papers/prefix

scripts/build.sh release gradwire_mpi "${options[@]}"
scripts/build.sh release gennorm_bench "${options[@]}"
cmake --install build/release --component library --prefix "$prefix" >/dev/null
cmake -S examples -B build/papers -G Ninja -DCMAKE_PREFIX_PATH="$prefix" >/dev/null
cmake --build build/papers --target mpi_train
