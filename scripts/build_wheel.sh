#!/usr/bin/env bash
# scripts/build_wheel.sh FOLDER [cmake arguments] builds a wheel for glibc 2.28 into FOLDER.
# WHEEL_ARCH is x86_64 or aarch64, by default this machine's.
#
# Libraries that are not on the manylinux list are linked statically, so auditwheel only checks and
# tags the wheel. To bundle a shared library, it would move the command away from the plugin and
# put a Python script in its place.
set -euo pipefail
folder=$(realpath -m "${1:?usage: scripts/build_wheel.sh FOLDER [cmake arguments]}")
shift
cd "$(dirname "$0")/.."
source scripts/tools.sh
architecture=${WHEEL_ARCH:-$(uname -m)} version=$(<.python-version)
scripts/setup_wheel.sh "$architecture"
tools=$(realpath build/wheel-tools)
compiler=$tools/$architecture/bin/$architecture-conda-linux-gnu
export CC=$compiler-gcc CXX=$compiler-g++ PATH=$tools/python-$version/bin:$PATH
export CCACHE_BASEDIR=$PWD _PYTHON_HOST_PLATFORM=linux-$architecture

# CMake 4 refuses libzip 1.7 without the policy version.
defines=(GRADWIRE_SYSTEM_PACKAGES=OFF CMAKE_POLICY_VERSION_MINIMUM=3.5 GRADWIRE_CUDA=ON)
for source in "$tools"/sources/*/; do
  [ ! -d "$source" ] || defines+=("FETCHCONTENT_SOURCE_DIR_$(basename "$source")=$source")
done
if [ "$architecture" != "$(uname -m)" ]; then
  defines+=(CMAKE_SYSTEM_NAME=Linux CMAKE_SYSTEM_PROCESSOR="$architecture")
fi

# The folder is new each time, so that no option of an earlier build stays in CMake's cache.
work=$(mktemp -d "$PWD/build/wheel.XXXXXX")
trap 'rm -rf "$work"' EXIT

# Python's environment has OpenSSL's headers, beside others that the build must not see.
mkdir -p "$work/openssl/include"
ln -s "$tools/python-$version/include/openssl" "$work/openssl/include"
defines+=("FETCHCONTENT_SOURCE_DIR_OPENSSL=$work/openssl")

echo "wheel: building; without ccache's objects this takes a few minutes"
CMAKE_ARGS="$*" with_huge_pages python -m pip --disable-pip-version-check --quiet wheel --no-deps \
  --no-build-isolation --wheel-dir "$work/plain" --config-settings=build-dir="$work" \
  "${defines[@]/#/--config-settings=cmake.define.}" .

# Without a patcher, auditwheel fails if a library would have to be bundled.
if ! python -m auditwheel repair --patcher none --wheel-dir "$work/tagged" "$work"/plain/*.whl; then
  python -m auditwheel show "$work"/plain/*.whl >&2
  echo "wheel: not portable; see the libraries and symbols that auditwheel lists above" >&2
  exit 1
fi
wheel=$(basename "$work"/tagged/*.whl)
mkdir -p "$folder"
mv "$work/tagged/$wheel" "$folder"
echo "wheel: wrote $folder/$wheel"
