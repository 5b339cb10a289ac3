#!/usr/bin/env bash
# scripts/test_tsan.sh transport|mpi [cmake arguments] runs tests under ThreadSanitizer: those of the
# transport and the NCCL plugin, or those of MPI's algorithms and GradientAverager.
set -euo pipefail
cd "$(dirname "$0")/.."
part=$1
shift
# ThreadSanitizer cannot start under the wide address randomization of recent kernels.
unrandomized=(setarch --addr-no-randomize)
"${unrandomized[@]}" true 2>/dev/null || unrandomized=()
if [ "$part" = transport ]; then
  scripts/build.sh release gradwire_tsan_tests "$@"
  TSAN_OPTIONS=halt_on_error=1 exec "${unrandomized[@]}" build/release/tests/gradwire_tsan_tests \
    --gtest_brief=1
fi

[ -e build/release/libgradwire_mpi.a ] || exit 0
scripts/build.sh release mpi_tsan_test "$@"
# Open MPI itself is not instrumented, so its own synchronization is invisible. It loads UCX unless
# told otherwise, whose hooks into the allocator crash the sanitizer.
export OMPI_ALLOW_RUN_AS_ROOT=1 OMPI_ALLOW_RUN_AS_ROOT_CONFIRM=1 OMPI_MCA_rmaps_base_oversubscribe=1
export OMPI_MCA_pml=ob1 OMPI_MCA_osc=^ucx OMPI_MCA_btl=self,vader OMPI_MCA_mpi_yield_when_idle=1
export OMPI_MCA_btl_vader_single_copy_mechanism=none
# run FILTER SUPPRESSIONS...
run() {
  cat "${@:2}" >build/release/tsan_suppressions.txt
  TSAN_OPTIONS="halt_on_error=1 suppressions=$PWD/build/release/tsan_suppressions.txt" \
    mpirun -n 3 "${unrandomized[@]}" build/release/tests/mpi_tsan_test --gtest_brief=1 \
    --gtest_filter="$1"
}
run '-*AnotherThread*' tests/mpi/tsan_suppressions.txt
run '*AnotherThread*' tests/mpi/tsan_suppressions{,_two_threads}.txt
