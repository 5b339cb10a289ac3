#!/usr/bin/env bash
# Lints the cores, and tests them and the program `hhuff` against the release build.
set -euo pipefail
cd "$(dirname "$0")/.."
bin=build/hardware/bin

make -s -j 2 -f hardware/Makefile all tidy
$bin/ans_test --gtest_brief=1 &
$bin/hhuff_test --gtest_brief=1 || { wait; exit 1; }
wait $!
hardware/hhuff/round_trip.sh tests/data/vgg16-bf16-mid-r0.safetensors
