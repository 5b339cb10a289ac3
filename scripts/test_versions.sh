#!/usr/bin/env bash
# scripts/test_versions.sh [VERSION...] [-- pytest arguments] runs the training tests on other
# releases of PyTorch: by default the oldest that gradwire supports, and the newest.
# Each gets an environment in build/ on top of .venv, of up to 6 GB with its CUDA libraries.
set -euo pipefail
cd "$(dirname "$0")/.."
workers=$(($(nproc) + 1)) # It would obey the OMP_NUM_THREADS below.
export OMP_NUM_THREADS=1
unset PYTHONDONTWRITEBYTECODE # every rank would recompile PyTorch

versions=()
while [ $# -gt 0 ] && [ "$1" != -- ]; do versions+=("$1") && shift; done
[ $# -eq 0 ] || shift
[ ${#versions[@]} -gt 0 ] || versions=(2.15 newest)
[ $# -gt 0 ] || set -- --numprocesses "$workers" --maxprocesses 6 --dist loadfile tests/python/torch

site_packages() { "$1/bin/python" -c 'import sysconfig; print(sysconfig.get_path("purelib"))'; }

prepare() {
  local venv=$1 version=$2 packages=("torch==$2.*")
  [ "$version" != newest ] || packages=(--upgrade torch)
  [ -d "$venv" ] || .venv/bin/python -m venv --without-pip "$venv"
  rm -f "$(site_packages "$venv")/base.pth" # or pip would take the PyTorch of .venv
  .venv/bin/python -m pip --python "$venv/bin/python" --disable-pip-version-check --quiet \
    install --no-compile "${packages[@]}"
  echo "import site; site.addsitedir(r'''$(site_packages .venv)''')" \
    >"$(site_packages "$venv")/base.pth"
}

failed=()
for version in "${versions[@]}"; do
  venv=build/venv-torch-$version
  prepare "$venv" "$version"
  "$venv/bin/python" -c 'import torch; print("test-versions: PyTorch", torch.__version__)'
  "$venv/bin/python" -m pytest "$@" || failed+=("$version")
done
[ ${#failed[@]} -eq 0 ] || { echo "test-versions: failed on ${failed[*]}" >&2 && exit 1; }
