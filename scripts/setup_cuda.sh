#!/usr/bin/env bash
# Makes build/venv-cuda, which has the CUDA build of PyTorch (5.5 GB) and the frameworks that run on
# it, and compiles the stand-in for it. With GRADWIRE_CI_CACHE the environment is kept there, and
# serves every clone on the machine.
set -euo pipefail
cd "$(dirname "$0")/.."
link=build/venv-cuda
venv=${GRADWIRE_CI_CACHE:-$PWD/build}/${link#build/}
mapfile -t packages < <(sed '/^#/d' testbed/cuda/requirements.txt)
# These stay beside the others, because Accelerate would import them at every start.
optional=(peft==0.22.0 deepspeed==0.20.4 einops hjson py-cpuinfo)

scripts/setup_nccl.sh
mkdir -p "$(dirname "$venv")"
exec 9>"$venv.lock"
flock 9
state="${packages[*]} ${optional[*]} $(.venv/bin/python --version)"
is_current() { [ "$(cat "$1/.setup" 2>/dev/null)" = "$state $(realpath -m "$1")" ]; }
is_current "$link" || rm -rf "$link"
if [ ! -e "$link" ] && ! is_current "$venv"; then
  echo "setup: installing the CUDA build of PyTorch into $venv"
  .venv/bin/python -m venv --clear --without-pip "$venv"
  install=(.venv/bin/python -m pip --disable-pip-version-check --quiet
    --python "$venv/bin/python" install --no-compile)
  "${install[@]}" "${packages[@]}"
  DS_BUILD_OPS=0 "${install[@]}" --no-deps --target "$venv/optional" "${optional[@]}"
  printf '%s' "$state $(realpath "$venv")" >"$venv/.setup"
fi
[ -e "$link" ] || ln -s "$venv" "$link"

library=build/nccl/operators
state+=$(cksum scripts/setup_cuda.sh testbed/cuda/operators/* testbed/cuda/runtime/{pointer,stream}.h)
if [ "$(cat $library.sources 2>/dev/null)" != "$state" ]; then
  echo "setup: compiling PyTorch's operators for the CUDA stand-in"
  torch=$(echo "$link"/lib/*/site-packages/torch)
  $(command -v ccache) "${CXX:-c++}" -std=c++20 -Og -Wall -Wextra -fPIC -Itestbed \
    -isystem "$torch/include" -c testbed/cuda/operators/operators.cc -o $library.o
  "${CXX:-c++}" -shared $library.o build/nccl/libcuda.so.1 -L"$torch/lib" -lc10 -ltorch_cpu \
    -o $library.so
  printf '%s' "$state" >$library.sources
fi
