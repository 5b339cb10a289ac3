#!/usr/bin/env bash
# Runs the two demos: scripts/demo.sh [cmake arguments]. The plugin is built and shown first.
set -euo pipefail
cd "$(dirname "$0")/.."
options=("$@" -DGRADWIRE_CLI=OFF -DGRADWIRE_MPI=OFF -DGRADWIRE_TESTS=OFF)

scripts/setup.sh demo
# If NCCL cannot be installed, the demo tries again and reports the reason.
.venv/bin/python -c 'from testbed.nccl import ranks; ranks.install(ranks.RELEASE)' &>/dev/null &
# This configures both demos, so a missing library is reported before anything is compiled.
scripts/build.sh release gradwire_nccl_plugin "${options[@]}"
wait
.venv/bin/python -m examples.demo_nccl

echo
echo "The second demo needs the Python package, with the lossy methods."
scripts/build.sh release gradwire_product "${options[@]}"
.venv/bin/python -m examples.demo
