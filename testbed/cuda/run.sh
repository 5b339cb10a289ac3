#!/usr/bin/env bash
# testbed/cuda/run.sh COMMAND... runs a command with the CUDA build of PyTorch and eight imaginary
# GPUs, after scripts/setup_cuda.sh. It has this checkout's gradwire, unless GRADWIRE_PREFIX names an
# environment into which a wheel was installed.
root=$(realpath "$(dirname "$0")/../..")
package=$root/python command=$root/build/release
if [ -n "${GRADWIRE_PREFIX:-}" ]; then
  package=$(echo "$GRADWIRE_PREFIX"/lib/python*/site-packages) command=$GRADWIRE_PREFIX/bin
fi
export PATH=$root/build/venv-cuda/bin:$command:$PATH
export PYTHONPATH=$root/testbed/cuda/site:$package:$root${PYTHONPATH:+:$PYTHONPATH}
export OMP_NUM_THREADS=${OMP_NUM_THREADS:-1}
export CUDA_ON_CPU=1 # It tells tests that the devices are imaginary.
export USE_HUB_KERNELS=NO # Transformers would download CUDA kernels, which cannot run here.
unset PYTHONDONTWRITEBYTECODE # Every rank would recompile PyTorch.
exec "$@"
