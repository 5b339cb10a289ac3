#!/usr/bin/env bash
# scripts/test_gpu.sh [TYPE] runs the scenarios of the simulated accelerator on real devices of that
# type (default: cuda, which is also ROCm's name) with their own backend, such as NCCL. On NVIDIA's
# devices the doctor also compares NCCL's results with and without the plugin. GPU_PYTHON names
# another interpreter than that of .venv.
set -euo pipefail
cd "$(dirname "$0")/.."
export GRADWIRE_TEST_DEVICE=${1:-cuda} OMP_NUM_THREADS=1
export GRADWIRE_TEST_TIERS=quick,slow,exhaustive
python=${GPU_PYTHON:-.venv/bin/python}

"$python" - <<'PYTHON'
import os
import sys

import torch

kind = os.environ["GRADWIRE_TEST_DEVICE"]
module = getattr(torch, kind, None)
count = module.device_count() if module else 0
if count < 2:
    sys.exit(
        f"test-gpu needs 2 {kind} devices (4 for all scenarios), but PyTorch {torch.__version__} "
        f"finds {count}. If this machine has them, install a build of PyTorch for them into .venv. "
        "PyPI's CUDA build takes 5.5 GB, and `make test` works with it too."
    )
PYTHON
mapfile -t files < <(grep -rlE 'import accelerator|from accelerator|torch\.cuda\.' \
  tests/{python,integrations,nccl} --include='test_*.py')
# tests/accelerator.py makes sure that each test on a device has one of these words in its name.
exec "$python" -m pytest -k 'device or accelerator or gpu' "${files[@]}"
