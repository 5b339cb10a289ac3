#!/usr/bin/env bash
# scripts/build_wheel.sh FOLDER [cmake arguments] builds a manylinux wheel into FOLDER.
# It needs `scripts/setup.sh wheel`.
#
# Libraries that are not on the manylinux list are linked statically, so auditwheel only checks and
# tags the wheel. To bundle a shared library, it would move the command away from the plugin and
# put a Python script in its place.
set -euo pipefail
folder=$(realpath -m "${1:?usage: scripts/build_wheel.sh FOLDER [cmake arguments]}")
shift
cd "$(dirname "$0")/.."
python=.venv/bin/python

export CXX=${CXX:-c++} # This is CMake's name. pip would say g++, which ccache takes for another.
export CCACHE_BASEDIR=$PWD

# pip's own copy of nanobind has a new path each time, which would defeat ccache.
defines=(nanobind_DIR="$($python -m nanobind --cmake_dir)")
if command -v dpkg-query >/dev/null; then
  defines+=(GRADWIRE_LIBZIP_LIBRARY="$PWD/build/libzip/libzip.a"
    GRADWIRE_ZSTD_LIBRARY="$($CXX -print-file-name=libzstd.a)")
  # Restoring a deflated file needs the original zlib, which some systems replace with zlib-ng.
  defines+=(GRADWIRE_ZLIB_LIBRARY="$($CXX -print-file-name=libz.a)")
else
  defines+=(GRADWIRE_SYSTEM_PACKAGES=OFF) # The pinned releases are always static.
fi

# The folder is new each time, so that no option of an earlier build stays in CMake's cache. It is
# as deep as build/release, which lets ccache reuse the objects from there.
mkdir -p build
work=$(mktemp -d "$PWD/build/wheel.XXXXXX")
trap 'rm -rf "$work"' EXIT

echo "wheel: building; without ccache's objects this takes a few minutes"
CMAKE_ARGS="$*" $python -m pip --disable-pip-version-check --quiet wheel --no-deps \
  --wheel-dir "$work/plain" --config-settings=build-dir="$work" \
  "${defines[@]/#/--config-settings=cmake.define.}" .

# Without a patcher, auditwheel fails if a library would have to be bundled.
auditwheel=("$python" -m auditwheel)
if ! "${auditwheel[@]}" repair --patcher none --wheel-dir "$work/tagged" "$work"/plain/*.whl; then
  "${auditwheel[@]}" show "$work"/plain/*.whl >&2
  echo "wheel: not portable; link the libraries that auditwheel lists above statically" >&2
  exit 1
fi
wheel=$(basename "$work"/tagged/*.whl)
mkdir -p "$folder"
mv "$work/tagged/$wheel" "$folder"
echo "wheel: wrote $folder/$wheel"
