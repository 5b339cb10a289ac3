#!/usr/bin/env bash
# scripts/setup_nccl.sh [RELEASE...] installs releases of NCCL from NVIDIA's wheels into
# build/nccl/RELEASE, and compiles build/nccl/rank and librank.so, which run them without a GPU.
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

state=$(cksum scripts/setup_nccl.sh testbed/nccl/rank/*.{h,cc})
if [ ! -x "$folder/rank" ] || [ "$(cat "$folder/rank.sources" 2>/dev/null)" != "$state" ]; then
  echo "setup: compiling $folder/rank"
  # One translation unit parses the standard headers only once.
  printf '#include "%s"\n' testbed/nccl/rank/*.cc |
    "${CXX:-c++}" -std=c++20 -O3 -fno-strict-aliasing -Wall -Wextra -Wconversion -Wshadow \
      -I. -x c++ - -pthread -fPIC -fno-semantic-interposition -c -o "$folder/rank.o"
  "${CXX:-c++}" "$folder/rank.o" -pthread -ldl -shared -o "$folder/rank.partial"
  mv "$folder/rank.partial" "$folder/librank.so"
  "${CXX:-c++}" "$folder/rank.o" -pthread -ldl -o "$folder/rank.partial"
  mv "$folder/rank.partial" "$folder/rank"
  printf '%s' "$state" >"$folder/rank.sources"
fi
