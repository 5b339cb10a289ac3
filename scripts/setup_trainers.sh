#!/usr/bin/env bash
# Installs Megatron-Core and torchtitan beside the CUDA build of PyTorch, after setup_cuda.sh. They
# get a folder of their own, so that other jobs do not import them or their dependencies.
set -euo pipefail
cd "$(dirname "$0")/.."
venv=build/venv-cuda
# These would bring another PyTorch with their dependencies.
# Since 0.3 torchtitan needs GPU kernels for attention, and since 0.4 grain, which lacks Python 3.15.
trainers=(megatron-core==0.21.0 torchtitan==0.2.2 torchdata==0.11.0)
dependencies=(datasets einops pillow tabulate tensorboard tyro)

state="${trainers[*]} ${dependencies[*]}"
[ "$(cat "$venv/trainers/.setup" 2>/dev/null)" != "$state" ] || exit 0
echo "setup: installing Megatron-Core and torchtitan into $venv/trainers"
rm -rf "$venv/trainers"
install=(.venv/bin/python -m pip --disable-pip-version-check --quiet --python "$venv/bin/python"
  install --no-compile --target "$venv/trainers")
"${install[@]}" "${dependencies[@]}"
"${install[@]}" --no-deps "${trainers[@]}"
printf '%s' "$state" >"$venv/trainers/.setup"
