#!/usr/bin/env bash
# scripts/test.sh [quick|slow|all] [PART...] runs the tests of the release build: those that are not
# marked as slow (the default), those that are, or both. Each test belongs to one of these parts:
#   cpp         the C++ tests, except the simulator
#   simulator   tests/simulator
#   python      the Python tests that are in no part below
#   torch       tests/python/torch, except the tests of the parts below
#   pages       the tests that are marked `pages`
#   realtime    the tests that are marked `realtime`; they count as slow, and run one at a time
# With GRADWIRE_TEST_SAMPLE=1, the costliest tests run only some of their cases and seeds.
set -uo pipefail
cd "$(dirname "$0")/.."
source scripts/tools.sh
cores=$(nproc) # It would obey the OMP_NUM_THREADS below.
export GRADWIRE_CLI=$PWD/build/release/gradwire
export OMP_NUM_THREADS=1 # small tensors: threads of PyTorch would only wait for each other
unset PYTHONDONTWRITEBYTECODE # every rank would recompile PyTorch

refuse() {
  echo "test: unknown $1; see the top of $0" >&2
  exit 2
}

selection=${1:-quick}
case $selection in
  quick) labels=(--label-exclude slow) marks='not realtime and not slow' ;;
  slow) labels=(--label-regex slow) marks='not realtime and slow' ;;
  all) labels=() marks='not realtime' ;;
  *) refuse "selection '$selection'" ;;
esac
if [[ ${GRADWIRE_TEST_SAMPLE:-} = 1 && $selection != quick ]]; then labels+=(--label-exclude more); fi

failed=0
run_ctest() { ctest --preset release --no-tests=error "${labels[@]}" "$@" || failed=1; }

# One more worker than cores keeps them busy while ranks wait for each other. A worker takes whole
# files, so that their fixtures are built once.
run_pytest() {
  echo "test: collecting the Python tests"
  .venv/bin/python -m pytest --numprocesses $((cores + 1)) --maxprocesses 6 --dist loadfile "$@" ||
    failed=1
}

# Naming the few files that use a marker saves pytest from importing all the others.
files_with() { grep -rlE --include='test_*.py' "mark\.$1\b" tests/{compatibility,python} | sort; }

run_realtime() {
  [ "$selection" != quick ] || return 0
  .venv/bin/python -m pytest -m realtime $(files_with realtime) || failed=1
}

if [ $# -le 1 ]; then
  run_ctest
  run_pytest -m "$marks"
  run_realtime
fi
for part in "${@:2}"; do
  case $part in
    cpp) run_ctest --exclude-regex simulator ;;
    simulator) run_ctest --tests-regex simulator ;;
    python) run_pytest -m "$marks and not pages" --ignore tests/python/torch ;;
    torch) run_pytest -m "$marks and not pages" tests/python/torch ;;
    pages) run_pytest -m "$marks and pages" $(files_with pages) ;;
    realtime) run_realtime ;;
    *) refuse "part '$part'" ;;
  esac
done
exit "$failed"
