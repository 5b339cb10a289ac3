#!/usr/bin/env bash
# Lints the cores and tests them against the library of the release build.
set -euo pipefail
cd "$(dirname "$0")/.."
out=build/hardware
runtime=$(verilator --getenv VERILATOR_ROOT)/include

rm -rf "$out/model"
mkdir -p "$out/model"
verilator --cc -Wall --x-initial unique --output-split 0 --Mdir "$out/model" --top-module cores \
  hardware/tests/cores.sv hardware/rtl/*.sv

# As system headers, Verilator's are exempt from warnings and from clang-tidy.
export CPLUS_INCLUDE_PATH=$PWD/$out/model:$runtime:$runtime/vltstd
.venv/bin/python scripts/tidy.py hardware/tables.h hardware/tests/*.{h,cc}

# One unit without optimization: compiling takes longer than simulating.
printf '#include "%s"\n' "$PWD/$out"/model/*.cpp "$runtime"/verilated{,_threads}.cpp \
  "$PWD/hardware/tests/cores_test.cc" >"$out/unit.cc"
"${CXX:-c++}" -std=c++20 -Iinclude -Isrc -DGRADWIRE_TESTS_DIR='"tests"' "$out/unit.cc" \
  build/release/libgradwire.a -lzstd -lgtest_main -lgtest -pthread -o "$out/cores_test"
"$out/cores_test" --gtest_brief=1
