#!/usr/bin/env bash
# Compiles the kernels with the oldest nvcc that the build accepts. It takes seconds, or never ends.
set -euo pipefail
cd "$(dirname "$0")/.."
folder=build/oldest-nvcc
.venv/bin/python -m pip install --quiet --no-warn-conflicts --upgrade --target $folder \
  'cuda-toolkit[nvcc,nvvm,crt,cudart,cccl]==13.0.*'
timeout 300 $folder/nvidia/cu13/bin/nvcc -std=c++20 -fmad=false -Isrc -Iinclude -cubin -arch=sm_80 \
  src/device/kernels.cu -o $folder/kernels.cubin
