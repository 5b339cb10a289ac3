#!/usr/bin/env bash
# scripts/test_nccl.sh [PYTEST_ARGUMENT...] tests the plugin under NVIDIA's own NCCL, without a GPU.
# The tests install the releases that they need with scripts/setup_nccl.sh.
set -euo pipefail
cd "$(dirname "$0")/.."
export OMP_NUM_THREADS=1
unset PYTHONDONTWRITEBYTECODE
exec testbed/own_shm.sh .venv/bin/python -m pytest tests/nccl --ignore tests/nccl/test_gpu.py "$@"
