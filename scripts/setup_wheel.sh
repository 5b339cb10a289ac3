#!/usr/bin/env bash
# scripts/setup_wheel.sh ARCHITECTURE [--runtime] installs what builds a wheel into
# build/wheel-tools, and needs micromamba but no root. With GRADWIRE_CI_CACHE the tools are kept
# there, and serve every clone on the machine.
#   ARCHITECTURE/     GCC and glibc 2.28 for x86_64 or aarch64, from conda-forge
#   python-*/         Python, with the packages that build and audit a wheel
#   sources/          the C and C++ libraries, on Debian; elsewhere CMake downloads them
#   run-*/            with --runtime, Python for that architecture, on which the wheel is tested
set -euo pipefail
cd "$(dirname "$0")/.."
architecture=$1 runtime=${2:-} python=$(<.python-version)
case $architecture in
  x86_64) platform=linux-64 ;;
  aarch64) platform=linux-aarch64 ;;
  *) echo "wheel: the architecture must be x86_64 or aarch64, not '$architecture'" >&2 && exit 2 ;;
esac
if ! command -v micromamba >/dev/null; then
  echo "wheel: needs micromamba (https://mamba.readthedocs.io) to install a compiler for glibc" \
    "2.28. Without it, \`pip wheel --no-deps .\` builds a wheel for systems like this one." >&2
  exit 1
fi

tools=${GRADWIRE_CI_CACHE:-$PWD/build}/wheel-tools
mkdir -p build "$tools"
[ "$tools" -ef build/wheel-tools ] || { rm -rf build/wheel-tools && ln -s "$tools" build; }
scripts=$PWD/scripts state=$(cksum <scripts/setup_wheel.sh)
cd "$tools"
exec 9>lock
flock 9

# once FOLDER COMMAND... fills the folder, unless this version of the script has done so.
once() {
  [ "$(cat "$1/.setup" 2>/dev/null)" != "$state" ] || return 0
  echo "setup: installing $tools/$1"
  rm -rf "$1"
  "${@:2}" "$tools/$1"
  printf '%s' "$state" >"$1/.setup"
}

create() { micromamba create --yes --quiet --override-channels -c conda-forge -p "$@" >/dev/null; }

install_compiler() {
  create "$1" "gxx_impl_$platform=14.3" "sysroot_$platform=2.28"
  # The compiler would make every binary search this folder for libraries.
  find "$1/lib/gcc" -name specs -exec sed -i 's/%{!static:-rpath [^}]*}//' {} +
}

install_python() {
  create "$1" "python=$python" pip
  "$1/bin/python" -m pip --disable-pip-version-check --quiet install --root-user-action=ignore \
    'auditwheel>=6.8' 'scikit-build-core>=1.2' 'nanobind>=3.1' cmake ninja \
    'nvidia-cuda-nvcc>=13.5,<14'
}

install_runtime() { # NumPy needs libstdc++.
  create "$1" --platform $platform --no-pyc "python=$python" libstdcxx
}

install_sources() {
  "$scripts/debian_sources.sh" "$1" FMT:fmtlib XXHASH:xxhash NLOHMANN_JSON:nlohmann-json3 \
    CLI11:cli11 ZSTD:libzstd ZLIB:zlib LIBZIP:libzip
}

once "$architecture" install_compiler
once "python-$python" install_python
if grep -qsE '^1[2-9]\.' /etc/debian_version && command -v dpkg-source >/dev/null; then
  once sources install_sources
fi
[ -z "$runtime" ] || once "run-$architecture-$python" install_runtime
