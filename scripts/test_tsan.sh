#!/usr/bin/env bash
# scripts/test_tsan.sh [cmake arguments] runs the tests of the transport and of the NCCL plugin under
# ThreadSanitizer.
set -euo pipefail
cd "$(dirname "$0")/.."
scripts/build.sh release gradwire_tsan_tests "$@"
# ThreadSanitizer cannot start under the wide address randomization of recent kernels.
unrandomized=(setarch --addr-no-randomize)
"${unrandomized[@]}" true 2>/dev/null || unrandomized=()
TSAN_OPTIONS=halt_on_error=1 "${unrandomized[@]}" build/release/tests/gradwire_tsan_tests \
  --gtest_brief=1
