#!/usr/bin/env bash
# tests/federated. Flower's servers spend much of their time polling, so the rest runs beside them.
set -uo pipefail
cd "$(dirname "$0")/.."
export OMP_NUM_THREADS=1
unset PYTHONDONTWRITEBYTECODE
pytest=(-m pytest -p no:cacheprovider -p no:hypothesispytest)
deployment=tests/federated/test_flower_deployment.py torchft=tests/federated/test_torchft.py
log=build/pytest-federated.log
failed=0

{
  build/venv-federated/bin/python "${pytest[@]}" tests/federated --ignore={$deployment,$torchft} || failed=1
  build/venv-torchft/bin/python "${pytest[@]}" $torchft && exit "$failed"
} >"$log" 2>&1 &
rest=$!
build/venv-federated/bin/python "${pytest[@]}" $deployment || failed=1
wait "$rest" || failed=1
cat "$log"
exit "$failed"
