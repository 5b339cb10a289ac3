#!/usr/bin/env bash
# scripts/test_wheel.sh [cmake arguments]: build the portable wheel, audit it, install it outside the
# checkout and use it. It needs `scripts/setup.sh wheel`.
# With the arguments of the release build, ccache already has nearly all of its objects.
# With WHEEL_MODEL=pretrained, the README's first command fine-tunes DistilGPT2 on 2 x 2 ranks.
set -euo pipefail
cd "$(dirname "$0")/.."
root=$PWD
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
pip=("$root/.venv/bin/python" -m pip --disable-pip-version-check --quiet)

scripts/build_wheel.sh "$work" "$@"
cp tests/wheel_training.py "$work"
cd "$work"

# This machine has libraries that a user's may lack, so running the wheel cannot reveal them.
"$root/.venv/bin/python" -m auditwheel show --json gradwire-*.whl >audit.json
"$root/.venv/bin/python" - <<'PY'
import json, platform, zipfile
audit = json.load(open("audit.json"))
wheel, tag = audit["wheel"], audit["overall_tag"]
assert not audit["external_libs"], f"the wheel needs {audit['external_libs']}"
assert tag.startswith("manylinux") and tag in wheel, f"{wheel} is only fit for {tag}"
if platform.libc_ver() == ("glibc", "2.36"):  # The manual promises this tag on Debian 12.
    assert tag.startswith("manylinux_2_34_"), audit["versioned_symbols"]
assert any(name.endswith("/THIRD_PARTY_NOTICES") for name in zipfile.ZipFile(wheel).namelist())
PY

"$root/.venv/bin/python" -m venv --without-pip env
"${pip[@]}" --python env/bin/python install --no-compile gradwire-*.whl

sample=$root/tests/data/gpt-bf16-mid-r0.safetensors
env/bin/gradwire compress "$sample" -o sample.gw
env/bin/gradwire decompress sample.gw -o sample.safetensors
cmp "$sample" sample.safetensors
env/bin/python -c 'import gradwire; gradwire.load("sample.gw")' # still without PyTorch

# The wheel has its own build of libzip, which must find the members of a zip file.
env/bin/python -c 'import numpy; numpy.savez("arrays.npz", weight=numpy.ones(4096, "f4"))'
env/bin/gradwire compress arrays.npz -o arrays.gw
env/bin/gradwire decompress arrays.gw -o - | cmp arrays.npz -
env/bin/python -c 'import gradwire; assert gradwire.load("arrays.gw")["weight"].sum() == 4096'

# The wheel's command finds the wheel's plugin, and the loader accepts it under NCCL's name for it.
env/bin/gradwire nccl --force -- env/bin/python -c '
import ctypes, os
ctypes.CDLL("libnccl-net-" + os.environ["NCCL_NET_PLUGIN"] + ".so").ncclNetPlugin_v6
assert os.getcwd() + "/env/lib/gradwire/libnccl-net" in open("/proc/self/maps").read()'
"${pip[@]}" install --no-compile --no-deps --target "a target" gradwire-*.whl
PYTHONPATH="$PWD/a target" env/bin/python -m gradwire nccl --force -- \
  sh -c 'test "$NCCL_ENV_PLUGIN" = "$PWD/a target/libexec/gradwire/libnccl-net-gradwire.so"'
if [ "$(uname -m)" = x86_64 ]; then
  GRADWIRE_CLI=$PWD/env/bin/gradwire "$root/scripts/test_nccl.sh" -q -k the_command_selects
  GRADWIRE_PREFIX=$PWD/env "$root/scripts/test_cuda.sh" -q -s --sweep \
    -k "first_command and ${WHEEL_MODEL:-small}"
fi

# Borrow PyTorch. The editable gradwire beside it stays inactive: nested .pth files are not read.
site='import sysconfig; print(sysconfig.get_path("purelib"))'
"$root/.venv/bin/python" -c "$site" >"$(env/bin/python -c "$site")/torch.pth"
env/bin/python wheel_training.py
