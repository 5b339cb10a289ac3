#!/usr/bin/env bash
# scripts/setup_nccl.sh [RELEASE...] installs releases of NCCL from NVIDIA's wheels into
# build/nccl/RELEASE, and compiles the CUDA stand-in libcuda.so.1, the program `rank` and the
# emulation of many cores there.
set -euo pipefail
cd "$(dirname "$0")/.."
folder=build/nccl

if [ "$(uname -sm)" != "Linux x86_64" ]; then
  echo "setup: NCCL runs without a GPU only on Linux x86_64, not on $(uname -sm)" >&2
  exit 1
fi
mkdir -p "$folder"
exec 9>"$folder/lock"
flock 9

for release in "$@"; do
  [ ! -d "$folder/$release" ] || continue
  echo "setup: installing NCCL $release into $folder"
  minor=$(cut -d. -f2 <<<"$release")
  rm -rf "$folder/partial"
  .venv/bin/python -m pip --disable-pip-version-check --quiet install --no-compile --no-deps \
    --target "$folder/partial" "nvidia-nccl-cu$((minor < 28 ? 12 : 13))==$release"
  mv "$folder/partial" "$folder/$release"
done

# It compiles a folder of testbed as one translation unit, which parses the headers only once.
compile() {
  local unit=$folder/${1##*/}
  (cd testbed && printf '#include "%s"\n' "$1"/*.cc) >"$unit.cc"
  $(command -v ccache) "${CXX:-c++}" -std=c++20 "$2" -fno-strict-aliasing -ffp-contract=off -Wall -Wextra \
    -Wconversion -Wshadow -Wno-sign-conversion -Itestbed -Isrc -Iinclude -pthread -fPIC -fno-semantic-interposition \
    -c "$unit.cc" -o "$unit.o"
}

link_as() {
  "${CXX:-c++}" "$folder"/{kernels,runtime,simt,rank}.o -pthread -ldl "${@:2}" -o "$folder/linked"
  mv "$folder/linked" "$folder/$1"
}

state=$(cksum scripts/setup_nccl.sh testbed/{cuda/kernels,cuda/runtime,simt,nccl/rank}/*.{h,cc} \
  src/device/{simt,kernel_list}.h src/device/*/*)
if [ ! -x "$folder/rank" ] || [ "$(cat "$folder/rank.sources" 2>/dev/null)" != "$state" ]; then
  echo "setup: compiling the CUDA stand-in"
  compile cuda/kernels -O3
  compile cuda/runtime -Og
  compile simt -O2
  compile nccl/rank -Og
  link_as libcuda.so.1 -shared -Wl,-soname,libcuda.so.1
  link_as rank
  printf '%s' "$state" >"$folder/rank.sources"
fi

state=$(cksum scripts/setup_nccl.sh testbed/nccl/spin.cc testbed/nccl/slow_motion/*.{h,cc})
if [ "$(cat "$folder/slow_motion.sources" 2>/dev/null)" != "$state" ]; then
  compile nccl/slow_motion -O2
  "${CXX:-c++}" "$folder/slow_motion.o" -shared -pthread -ldl -o "$folder/slow_motion.so"
  "${CXX:-c++}" -O2 testbed/nccl/spin.cc -o "$folder/spin"
  printf '%s' "$state" >"$folder/slow_motion.sources"
fi
