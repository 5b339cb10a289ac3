#!/usr/bin/env bash
# scripts/test_wheel.sh [cmake arguments]: build a wheel, install it outside the checkout and use it.
# With the arguments of the release build, ccache already has nearly all of its objects.
set -euo pipefail
cd "$(dirname "$0")/.."
root=$PWD
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
pip=("$root/.venv/bin/python" -m pip --disable-pip-version-check --quiet)

export CXX=${CXX:-c++} # as CMake names it; pip would say g++, which ccache takes for another one
# For ccache too: pip's own copy of nanobind has a new path each time.
nanobind=$(.venv/bin/python -m nanobind --cmake_dir)
CCACHE_BASEDIR=$root CMAKE_ARGS="$*" "${pip[@]}" wheel --no-deps --wheel-dir "$work" \
  --config-settings=cmake.define.nanobind_DIR="$nanobind" .
cp tests/wheel_training.py "$work"
cd "$work"
"$root/.venv/bin/python" -m venv --without-pip env
"${pip[@]}" --python env/bin/python install --no-compile gradwire-*.whl

sample=$root/tests/data/gpt-bf16-mid-r0.safetensors
env/bin/gradwire compress "$sample" -o sample.gw
env/bin/gradwire decompress sample.gw -o sample.safetensors
cmp "$sample" sample.safetensors
env/bin/python -c 'import gradwire; gradwire.load("sample.gw")' # still without PyTorch

# The wheel's command finds the wheel's plugin, and the loader accepts it under NCCL's name for it.
env/bin/gradwire nccl --force -- env/bin/python -c '
import ctypes, os
ctypes.CDLL("libnccl-net-" + os.environ["NCCL_NET_PLUGIN"] + ".so").ncclNetPlugin_v6
assert os.getcwd() + "/env/lib/gradwire/libnccl-net" in open("/proc/self/maps").read()'
if [ "$(uname -m)" = x86_64 ]; then
  GRADWIRE_CLI=$PWD/env/bin/gradwire "$root/scripts/test_nccl.sh" -q -k the_command_selects
fi

# Borrow PyTorch. The editable gradwire beside it stays inactive: nested .pth files are not read.
site='import sysconfig; print(sysconfig.get_path("purelib"))'
"$root/.venv/bin/python" -c "$site" >"$(env/bin/python -c "$site")/torch.pth"
env/bin/python wheel_training.py
