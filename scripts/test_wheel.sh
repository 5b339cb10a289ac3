#!/usr/bin/env bash
# scripts/test_wheel.sh builds the wheel of `make wheel`, and uses it in a root that has nothing but
# glibc 2.28 and Python. With WHEEL_ARCH=aarch64 that runs under emulation. It then trains with the
# wheel and the PyTorch of .venv. It needs `scripts/setup.sh wheel integrations`.
# With WHEEL_MODEL=pretrained, the README's first command fine-tunes DistilGPT2 on 2 x 2 ranks.
set -euo pipefail
cd "$(dirname "$0")/.."
root=$PWD architecture=${WHEEL_ARCH:-$(uname -m)} python=$(<.python-version)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
pip=("$root/.venv/bin/python" -m pip --disable-pip-version-check --quiet)

scripts/build_wheel.sh "$work"
scripts/setup_wheel.sh "$architecture" --runtime
tools=$(realpath build/wheel-tools)
runtime=$tools/run-$architecture-$python
cp tests/wheel_{plugin,training}.py "$work"
cp tests/data/gpt-bf16-mid-r0.safetensors "$work/sample.safetensors"
cd "$work"

"${pip[@]}" install --no-compile --target "a target" --python-version $python \
  --only-binary :all: --platform "manylinux_2_28_$architecture" \
  gradwire-*-cp315-abi3-manylinux_2_28_"$architecture".whl
test -f "a target"/gradwire-*.dist-info/licenses/THIRD_PARTY_NOTICES
if readelf --dynamic "a target"/{bin/gradwire,gradwire/*.so,libexec/*/*.so} | grep PATH; then
  echo "test-wheel: the wheel searches folders of the machine that built it" >&2
  exit 1
fi

# The root has a network of its own, and takes libgcc and NumPy's libstdc++ from that Python's folder.
emulator=()
[ "$architecture" = "$(uname -m)" ] || emulator=("$(command -v "qemu-$architecture-static")")
glibc=$(echo "$tools/$architecture"/*/sysroot/lib64)
on_old_glibc() {
  bwrap --unshare-net --clearenv --proc /proc --dev /dev --ro-bind /sys /sys --bind "$work" "$work" \
    --ro-bind "$glibc" /lib64 --symlink lib64 /lib --ro-bind "$runtime" "$runtime" \
    --ro-bind "$root/testbed" /project/testbed ${emulator:+--ro-bind "$emulator" "$emulator"} \
    --setenv LD_LIBRARY_PATH "$runtime/lib" --setenv PYTHONPATH "$work/a target:/project" \
    --setenv NCCL_SOCKET_IFNAME lo --setenv GRADWIRE_NCCL_COMPRESS always "${emulator[@]}" "$@"
}
command="$work/a target/bin/gradwire"

on_old_glibc "$command" compress sample.safetensors -o sample.gw
on_old_glibc "$command" decompress sample.gw -o - | cmp sample.safetensors -
"$root/build/release/gradwire" compress sample.safetensors -o - | cmp sample.gw -

# The wheel has its own build of libzip, which must find the members of a zip file.
"$root/.venv/bin/python" -c 'import numpy; numpy.savez("arrays.npz", weight=numpy.ones(4096, "f4"))'
on_old_glibc "$command" compress arrays.npz -o arrays.gw
on_old_glibc "$command" decompress arrays.gw -o - | cmp arrays.npz -
on_old_glibc "$command" nccl --force -- "${emulator[@]}" "$runtime/bin/python" wheel_plugin.py
[ -z "${emulator:-}" ] || exit 0
on_old_glibc "$runtime/bin/python" -m gradwire --version

"$root/.venv/bin/python" -m venv --without-pip env
"${pip[@]}" --python env/bin/python install --no-compile gradwire-*.whl

# The wheel's command finds the wheel's plugin, and the loader accepts it under NCCL's name for it.
env/bin/gradwire nccl --force -- env/bin/python -c '
import ctypes, os
ctypes.CDLL("libnccl-net-" + os.environ["NCCL_NET_PLUGIN"] + ".so").ncclNetPlugin_v6
assert os.getcwd() + "/env/lib/gradwire/libnccl-net" in open("/proc/self/maps").read()'
if [ "$(uname -m)" = x86_64 ]; then
  export GRADWIRE_TEST_TIERS=slow,exhaustive
  GRADWIRE_CLI=$PWD/env/bin/gradwire "$root/scripts/test_nccl.sh" -q -k the_command_selects
  GRADWIRE_PREFIX=$PWD/env "$root/scripts/test_cuda.sh" -q -s \
    -k "first_command and ${WHEEL_MODEL:-small} or first_script"
fi

# Borrow PyTorch. The editable gradwire beside it stays inactive: nested .pth files are not read.
site='import sysconfig; print(sysconfig.get_path("purelib"))'
"$root/.venv/bin/python" -c "$site" >"$(env/bin/python -c "$site")/torch.pth"
env/bin/python wheel_training.py
GRADWIRE_BUILD_DIR=$PWD/env/bin env/bin/python -m pytest -q "$root/tests/integrations/test_own_model.py"
