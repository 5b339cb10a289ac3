#!/usr/bin/env bash
# scripts/test_gpu.sh [TYPE] tests on real devices of that type (default: cuda, which is also ROCm's
# name). One of NVIDIA's suffices for the kernels, gradwire::cuda and the route through them, whose
# ranks pose as hosts. With two or more, it also runs the scenarios of the simulated accelerator on
# the devices' own backend, and the doctor's comparison of NCCL's results with and without the plugin.
# GPU_PYTHON names another interpreter than that of .venv.
set -euo pipefail
cd "$(dirname "$0")/.."
export GRADWIRE_TEST_DEVICE=${1:-cuda} OMP_NUM_THREADS=1
export GRADWIRE_TEST_TIERS=quick,slow,exhaustive
python=${GPU_PYTHON:-.venv/bin/python}

if [ "$GRADWIRE_TEST_DEVICE" = cuda ] && [ -z "${CUDA_ON_CPU:-}" ] && nvidia-smi -L 2>/dev/null; then
  scripts/setup.sh gpu
  scripts/build.sh release gradwire_tests
  build/release/tests/gradwire_tests --gtest_brief=1 --gtest_filter='Device*'
  for layout in '2 1' '3 1' '2 2'; do scripts/cuda_program.sh tests/cuda/collectives_test.cc $layout; done
  scripts/cuda_program.sh examples/cuda_train/train.cu 2 1
  NCCL_SOCKET_IFNAME=lo GLOO_SOCKET_IFNAME=lo CUBLAS_WORKSPACE_CONFIG=:4096:8 \
    "$python" -m pytest --noconftest tests/cuda/test_device_{messages,route}.py tests/cuda/test_sparse_route.py
  if [ "$(nvidia-smi -L | wc -l)" = 1 ]; then
    echo "test-gpu: the kernels have passed. The scenarios of the other routes need two GPUs."
    exit 0
  fi
fi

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
