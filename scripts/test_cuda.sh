#!/usr/bin/env bash
# scripts/test_cuda.sh [PYTEST_ARGUMENT...] runs tests/cuda on the CUDA build of PyTorch, with the
# stand-in of testbed/cuda in place of GPUs.
set -euo pipefail
cd "$(dirname "$0")/.."
[ -d build/nvidia ] || scripts/setup.sh gpu
scripts/setup_cuda.sh
export NCCL_SOCKET_IFNAME=lo GLOO_SOCKET_IFNAME=lo NCCL_RAS_ENABLE=0
exec testbed/own_shm.sh testbed/cuda/run.sh python -m pytest tests/cuda "$@"
