#!/usr/bin/env bash
# scripts/test.sh [quick|slow|all] runs the C++ and Python tests of the release build: those that
# are not marked as slow (the default), those that are, or both. A second argument, `cpp` or
# `python`, chooses one language.
set -uo pipefail
cd "$(dirname "$0")/.."
cores=$(nproc) # It would obey the OMP_NUM_THREADS below.
export GRADWIRE_CLI=$PWD/build/release/gradwire
export OMP_NUM_THREADS=1 # small tensors: threads of PyTorch would only wait for each other
unset PYTHONDONTWRITEBYTECODE # every rank would recompile PyTorch

case ${1:-quick} in
  quick) labels=(--label-exclude slow) marks='not slow' ;;
  slow) labels=(--label-regex slow) marks=slow ;;
  all) labels=() marks= ;;
  *)
    echo "test: unknown selection '$1'; see the top of $0" >&2
    exit 2
    ;;
esac

language=${2:-}
if [[ -n $language && $language != cpp && $language != python ]]; then
  echo "test: unknown language '$language'; see the top of $0" >&2
  exit 2
fi

# One more worker than cores keeps them busy while ranks wait for each other. A worker takes whole
# files, so that their fixtures are built once.
workers=(--numprocesses $((cores + 1)) --maxprocesses 6 --dist loadfile)
failed=0
if [ "$language" != python ]; then
  ctest --preset release --no-tests=error "${labels[@]}" || failed=1
fi
if [ "$language" != cpp ]; then
  echo "test: collecting the Python tests"
  .venv/bin/python -m pytest "${workers[@]}" -m "$marks" || failed=1
fi
exit "$failed"
