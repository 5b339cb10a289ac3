#!/usr/bin/env bash
# Makes two environments, after scripts/setup.sh:
#   build/venv-federated   Flower on top of .venv, because it caps the versions of many packages
#   build/venv-torchft     torchft on Python 3.13, the last for which it has a wheel; needs micromamba
set -euo pipefail
cd "$(dirname "$0")/.."
flower=build/venv-federated torchft=build/venv-torchft

state="$(cksum scripts/setup_federated.sh) $PWD $(.venv/bin/python --version)"
[ "$(cat "$flower/.setup" 2>/dev/null)" != "$state" ] || exit 0
if ! command -v micromamba >/dev/null; then
  echo "setup: torchft needs Python 3.13, which micromamba installs: https://mamba.readthedocs.io" >&2
  exit 1
fi

site_packages() { "$1/bin/python" -c 'import sysconfig; print(sysconfig.get_path("purelib"))'; }

echo "setup: installing Flower into $flower"
unset PYTHONDONTWRITEBYTECODE
.venv/bin/python -m venv --clear --without-pip "$flower"
echo "import site; site.addsitedir(r'''$(site_packages .venv)''')" >"$(site_packages "$flower")/base.pth"

# Flower depends on uv anyway, which installs the rest several times faster than pip. It does not
# see the packages of .venv, so it must be told not to fetch a second PyTorch.
"$flower/bin/python" -m pip --disable-pip-version-check --quiet install --no-compile \
  --ignore-installed 'uv~=0.13.5'
install=("$flower/bin/uv" --quiet pip install --python)
printf '%s\n' torch numpy >"$flower/excludes.txt"
"${install[@]}" "$flower/bin/python" --excludes "$flower/excludes.txt" flwr==1.47.0

echo "setup: installing torchft into $torchft"
rm -rf "$torchft"
micromamba create --yes --quiet --override-channels -c conda-forge -p "$PWD/$torchft" python=3.13 >/dev/null
"${install[@]}" "$torchft/bin/python" torch==2.16.0 torchft==0.2.0 'opentelemetry-sdk<1.46' \
  numpy ml_dtypes pytest pytest-timeout hypothesis
echo "$PWD/python" >"$(site_packages "$torchft")/gradwire.pth" # The extension has the stable ABI.
printf '%s' "$state" >"$flower/.setup"
