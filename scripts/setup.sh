#!/usr/bin/env bash
# scripts/setup.sh [GROUP...] installs the system's packages, if it may, and prepares .venv.
# It returns at once if there is nothing to do, so every make target calls it.
#   demo           the Python extension's build tools and PyTorch; every group includes these
#   test, lint     what `make test` and `make lint` need, with nvcc (the default is both)
#   gpu            NCCL and nvCOMP, for the C++ programs of `make test-gpu` and `make bench-gpu`
#   papers         MPI, unless one is on the PATH, and Fashion-MNIST, for `make papers`
#   wheel          bubblewrap and qemu, for `make test-wheel`
#   integrations   the third-party packages of tests/integrations
#   bench, peers   the benchmarks' packages; also the codecs that they compare with
#   links          iproute2 and pretrained-model packages, for the training benchmark
#   data           Fashion-MNIST and English text, for the accuracy benchmarks
#   docs           MkDocs, for the manual as a site
#   slurm          Slurm's daemons, for `make test-nccl-all`
#   fuzz, arm      clang with libFuzzer; a cross compiler and qemu for 64-bit ARM
#   mpich          MPICH beside Open MPI, for `make test-mpich`
#   gcc11          the oldest supported GCC
#   hardware       Verilator, Yosys, OpenSTA and a cell library; `verilator` is the first alone
# PYTHON=/path/to/python chooses the interpreter. A leading --no-extras leaves out gradwire's Python
# packages. With GRADWIRE_TEST_STRICT=1, as under .ci/run, no package is optional.
set -euo pipefail
cd "$(dirname "$0")/.."

# This comes first, because the rest needs a newer Bash than that of macOS.
if [ "$(uname)" != Linux ]; then
  cat >&2 <<TEXT
setup: gradwire needs Linux, and this is $(uname). To try it in a container, run this in the clone:
  docker run --rm -it -v "\$PWD":/gradwire -w /gradwire python:3.15-bookworm make demo
TEXT
  exit 1
fi

mkdir -p build
exec 9>build/.setup.lock
if command -v flock >/dev/null; then flock 9; fi
source scripts/system_packages.sh
source scripts/tools.sh

# CMake takes a library that is not installed from a conda environment, or downloads it.
libraries=(libxxhash-dev libfmt-dev nlohmann-json3-dev libzstd-dev zlib1g-dev libssl-dev)
optional=(cmake ninja-build make ccache)
required=() # These are the programs and data that are the point of a group.
desired=()  # A group does much less without these, so each run tries to install them.
extras=(torch)
gpu=

# Debian's own MPI has an mpicxx even if its headers are not installed.
has_mpi() {
  local wrapper
  command -v mpirun >/dev/null && wrapper=$(command -v mpicxx) || return 1
  [[ ! $wrapper -ef /usr/bin/mpicxx ]] || mpicxx -x c++ -E - <<<'#include <mpi.h>' &>/dev/null
}

if [ "${1:-}" = --no-extras ]; then
  no_extras=1
  shift
fi
[ $# -gt 0 ] || set -- test lint
for group in "$@"; do
  [ "$group" = demo ] || libraries+=(libcli11-dev libzip-dev)
  if [ "$group" != demo ] && [ "$group" != papers ]; then
    libraries+=(libgtest-dev libgmock-dev)
    optional+=(libopenmpi-dev openmpi-bin)
  fi
  case $group in
    demo) optional+=(iproute2) ;;
    test) extras+=(test) optional+=(dataset-fashion-mnist iproute2 nftables openssl pkgconf strace valgrind zstd) ;;
    lint) extras+=(test lint) optional+=(libbenchmark-dev) gpu=1 ;;
    gpu) extras+=(test) gpu=1 ;;
    papers)
      optional+=(dataset-fashion-mnist)
      has_mpi || desired+=(libopenmpi-dev openmpi-bin)
      ;;
    wheel) required+=(bubblewrap qemu-user-static) ;;
    integrations) extras+=(test integrations) deepspeed=1 ;;
    bench) extras+=(bench) optional+=(libbenchmark-dev zstd) ;;
    peers) extras+=(bench) optional+=(libbenchmark-dev libhtscodecs2) peers=1 ;;
    links) extras+=(bench pretrained) required+=(iproute2) ;;
    data) optional+=(dataset-fashion-mnist dict-gcide) ;;
    slurm) optional+=(slurmctld slurmd slurm-client) ;;
    docs) extras+=(docs) ;;
    fuzz) required+=(clang-16 libclang-rt-16-dev) ;;
    arm) required+=(dpkg-dev g++-aarch64-linux-gnu qemu-user-static) ;;
    # Debian's alternatives prefer Open MPI, so mpicxx and mpirun stay its own.
    mpich) required+=(libopenmpi-dev openmpi-bin libmpich-dev mpich) ;;
    gcc11) required+=(g++-11) ;;
    hardware) required+=(verilator yosys) optional+=(opensta qflow-tech-osu018) ;;
    verilator) required+=(verilator) ;;
    *)
      echo "setup: unknown group '$group'; see the top of $0" >&2
      exit 2
      ;;
  esac
done
if [ "${GRADWIRE_TEST_STRICT:-}" = 1 ]; then required+=("${libraries[@]}" "${optional[@]}"); fi

has_compiler() {
  ${CXX:-c++} -x c++ -std=c++20 -E - &>/dev/null <<'CXX'
#include <version>
#if defined(__clang__) ? __clang_major__ < 16 : __GNUC__ < 11
#error
#endif
CXX
}

# has_release PROGRAM VERSION succeeds if the program is that release or a later one.
has_release() {
  [[ $("$1" --version 2>/dev/null) =~ [0-9]+\.[0-9]+ ]] &&
    printf '%s\n' "$2" "${BASH_REMATCH[0]}" | sort --check=quiet --version-sort
}

# It prints the build tools that must come from PyPI.
missing_tools() {
  has_release cmake 3.24 || echo 'cmake>=3.24'
  has_release ninja 1.10 || echo 'ninja>=1.10'
}

has_module() {
  .venv/bin/python -c "import importlib.util as u, sys; sys.exit(not u.find_spec('$1'))"
}

has_venv() {
  has_release .venv/bin/python 3.15 && has_module pip
}

needs_venv() {
  [ -z "${no_extras:-}" ] || [ -n "$(missing_tools)" ]
}

# Can this interpreter make environments and build extensions?
is_usable_python() {
  "$1" - >/dev/null 2>&1 <<'PY'
import ensurepip, os, sys, sysconfig, venv
assert sys.version_info >= (3, 15)
assert os.path.exists(os.path.join(sysconfig.get_path("include"), "Python.h"))
PY
}

find_python() {
  local candidate
  for candidate in ${SETUP_PYTHON:-${PYTHON:-}} python3 python3.15 $(type -ap python3); do
    if is_usable_python "$candidate"; then
      command -v "$candidate"
      return 0
    fi
  done
  return 1
}

# It sets `lacking` to what the build cannot do without, and `missing` to all absent packages.
take_stock() {
  local packages=("${required[@]}" "${desired[@]}" "${libraries[@]}" "${optional[@]}") absent
  lacking=() lacks_compiler= lacks_python=
  if ! has_compiler; then
    lacking+=("a C++ compiler: GCC 11, Clang 16 or later (CC and CXX choose one)")
    packages+=(build-essential) lacks_compiler=1
  fi
  if needs_venv && ! has_venv && ! find_python >/dev/null; then
    lacking+=("Python 3.15 or later, with venv and its headers (PYTHON chooses one)")
    lacks_python=1 # Stable distributions have older ones.
  fi
  absent=$(missing_packages "${required[@]}")
  [ -z "$absent" ] || lacking+=("the packages ${absent//$'\n'/ }")
  mapfile -t missing < <(missing_packages "${packages[@]}")
}

explain_what_is_lacking() {
  local conda=conda
  if [ -z "${CONDA_EXE:-}" ] && command -v micromamba >/dev/null; then conda=micromamba; fi
  echo "setup: gradwire needs the following, which could not be installed:"
  printf '  - %s\n' "${lacking[@]}"
  if [ "${#missing[@]}" -gt 0 ]; then
    echo "With root, this installs it, and what else is missing:"
    echo "  $(install_command "${missing[@]}")"
  fi
  if [ -n "$lacks_compiler$lacks_python" ]; then
    echo "A conda environment needs no root, and has Python and the C++ libraries:"
    echo "  $conda env create -f environment.yml && $conda activate gradwire"
    [ -z "$lacks_compiler" ] || echo "  $conda install -c conda-forge cxx-compiler"
  fi
  echo "Then run the same command again."
}

# Packages that were not installed once are listed here, so that not every `make` asks for them.
left_out=build/packages-left-out
take_stock
touch "$left_out"
is_worth_a_password=${lacking[*]}$(missing_packages "${desired[@]}")
if [ "${#missing[@]}" -gt 0 ] &&
  { [ -n "$is_worth_a_password" ] || grep -qvxFf "$left_out" < <(printf '%s\n' "${missing[@]}"); }; then
  [ -n "${CONDA_PREFIX:-}" ] || is_worth_a_password+=$(missing_packages "${libraries[@]}")
  if is_root_without_password || { [ -n "$is_worth_a_password" ] && ask_for_password "${missing[@]}"; }; then
    install_packages "${missing[@]}"
    take_stock
  fi
  if [ "${#lacking[@]}" = 0 ] && [ "${#missing[@]}" -gt 0 ]; then
    echo "setup: going on without these packages of the system: ${missing[*]}"
    echo "setup: libraries and build tools come from elsewhere, and tests that need the rest are" \
      "skipped. To try again, delete $left_out."
    printf '%s\n' "${missing[@]}" | sort -u -o "$left_out" - "$left_out"
  fi
fi
if [ "${#lacking[@]}" -gt 0 ]; then
  explain_what_is_lacking >&2
  exit 1
fi
needs_venv || exit 0

if ! has_venv; then
  python=$(find_python)
  echo "setup: making .venv with $("$python" --version)"
  rm -rf .venv
  "$python" -m venv .venv
fi

# Compiling every module would take a minute. Those in use are cached on first import instead.
unset PYTHONDONTWRITEBYTECODE
install=(.venv/bin/python -m pip --disable-pip-version-check --quiet install --no-compile)

mapfile -t tools < <(missing_tools)
if [ "${#tools[@]}" -gt 0 ]; then
  echo "setup: installing build tools into .venv: ${tools[*]}"
  "${install[@]}" "${tools[@]}"
fi
[ -z "${no_extras:-}" ] || exit 0

# An extra is installed again when this state changes.
state="$(cksum pyproject.toml scripts/setup.sh) $PWD $(.venv/bin/python --version)"
wanted=()
for extra in $(printf '%s\n' "${extras[@]}" | sort -u); do
  [ "$(cat ".venv/.setup-$extra" 2>/dev/null)" = "$state" ] || wanted+=("$extra")
done

if [ "${#wanted[@]}" -gt 0 ]; then
  echo "setup: installing Python packages into .venv: ${wanted[*]}"
  # First, or another package would pull in the CUDA build, which is ten times as large.
  if ! has_module torch; then
    echo "setup: downloading PyTorch, which may take a minute"
    if ! "${install[@]}" --no-deps --retries 0 --timeout 10 \
      --index-url https://download.pytorch.org/whl/cpu torch==2.16.0 2>/dev/null &&
      ! "${install[@]}" --no-deps torch==2.16.0+cpu 2>/dev/null; then
      echo "setup: neither download.pytorch.org nor pip's own index supplied PyTorch's CPU build."
      echo "setup: installing the CUDA build instead, which takes 5.5 GB and works without a GPU."
      echo "setup: to avoid that, press Ctrl-C, install a CPU build into .venv, and run make again."
      "${install[@]}" --no-deps torch==2.16.0
    fi
    echo "setup: installing the other packages"
  fi
  "${install[@]}" 'scikit-build-core>=1.2' 'nanobind>=3.1'
  # Only a link to python/ and the metadata: scripts/build.sh builds the extension.
  "${install[@]}" --no-build-isolation --config-settings=wheel.cmake=false \
    --config-settings=wheel.py-api=py3 --config-settings=editable.mode=inplace \
    --editable ".[$(IFS=, && echo "${wanted[*]}")]"
  ln -sfn ../../build/release/gradwire .venv/bin/gradwire
  for extra in "${wanted[@]}"; do
    printf '%s' "$state" >".venv/.setup-$extra"
  done
fi

# Beside .venv, whose CUDA build of PyTorch would pin other releases of nvcc's own requirements.
nvcc=13.5.79.post1
if [[ " ${extras[*]} " = *" test "* && $(uname -m) =~ ^(x86_64|aarch64)$ ]] &&
  [ ! -d "build/nvcc/nvidia_cuda_nvcc-$nvcc.dist-info" ]; then
  echo "setup: installing nvcc into build/nvcc"
  rm -rf build/nvcc
  "${install[@]}" --target build/nvcc "nvidia-cuda-nvcc==$nvcc"
fi

nvidia=(nvidia-nccl-cu13==2.32.7 nvidia-libnvcomp-cu13==6.0.0.12 nvidia-cuda-cccl)
if [ -n "$gpu" ] && [ "$(cat build/nvidia/.setup 2>/dev/null)" != "${nvidia[*]}" ]; then
  echo "setup: installing NCCL and nvCOMP into build/nvidia"
  rm -rf build/nvidia && mkdir -p build/nvidia
  "${install[@]}" --no-deps --target build/nvidia "${nvidia[@]}"
  printf '%s' "${nvidia[*]}" >build/nvidia/.setup
fi

# Beside .venv, where Accelerate and the Trainer would import it at every start.
if [ -n "${deepspeed:-}" ] && ! compgen -G 'build/deepspeed/deepspeed-0.20.4*-info' >/dev/null; then
  "${install[@]}" msgpack psutil pydantic tqdm
  DS_BUILD_OPS=0 DS_ACCELERATOR=cpu "${install[@]}" --no-deps --upgrade --target build/deepspeed \
    deepspeed==0.20.4 einops hjson py-cpuinfo
fi

if [ -n "${peers:-}" ]; then
  "${install[@]}" \
    --requirement bench/codec/requirements.txt
fi
