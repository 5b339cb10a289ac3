#!/usr/bin/env bash
# Runs the tests of the transport and of the NCCL plugin under ThreadSanitizer.
set -euo pipefail
cd "$(dirname "$0")/.."
scripts/build.sh tsan gradwire_tests -DGRADWIRE_CLI=OFF '-DGRADWIRE_TESTS_ONLY=/(transport|nccl)/'
# ThreadSanitizer cannot start under the wide address randomization of recent kernels.
unrandomized=(setarch --addr-no-randomize)
"${unrandomized[@]}" true 2>/dev/null || unrandomized=()
TSAN_OPTIONS=halt_on_error=1 "${unrandomized[@]}" build/tsan/tests/gradwire_tests --gtest_brief=1
