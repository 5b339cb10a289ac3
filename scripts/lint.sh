#!/usr/bin/env bash
# scripts/lint.sh          formats, ruff, mypy, clang-tidy and the layers test; fails if any did
# scripts/lint.sh format   rewrite the sources in the agreed format
# scripts/lint.sh tidy     clang-tidy on all of src and cli, including scripts/tidy_exempt.txt
set -euo pipefail
cd "$(dirname "$0")/.."
source scripts/tools.sh
bin=.venv/bin

cxx_files() {
  local folder
  for folder in src include cli python/bindings tests testbed fuzz bench examples hardware; do
    if [ -d "$folder" ]; then
      find "$folder" -type f \( -name '*.h' -o -name '*.cc' -o -name '*.c' -o -name '*.cu' \) -print0
    fi
  done
}

status=0
check() {
  echo "lint: $1"
  shift
  "$@" || status=1
}

case "${1:-check}" in
  format)
    cxx_files | xargs -0 --no-run-if-empty "$bin/clang-format" -i
    "$bin/ruff" check --fix --quiet . || true
    "$bin/ruff" format --quiet .
    ;;
  tidy)
    cmake --preset dev --log-level=WARNING >/dev/null
    find src cli -name '*.cc' -print0 |
      xargs -0 --no-run-if-empty -n 1 -P 2 "$bin/clang-tidy" -p build/dev --quiet
    ;;
  check)
    clang_format() { cxx_files | xargs -0 --no-run-if-empty "$bin/clang-format" --dry-run -Werror; }
    check clang-format clang_format
    check "ruff check" "$bin/ruff" check --quiet .
    check "ruff format" "$bin/ruff" format --check --quiet .
    cache=${GRADWIRE_CI_CACHE:-.}/.mypy_cache
    check mypy "$bin/mypy" --cache-dir "$cache"
    check "mypy with PyTorch's types" "$bin/mypy" --config-file scripts/mypy_torch.ini \
      --cache-dir "$cache/torch"
    check clang-tidy with_huge_pages "$bin/python" scripts/tidy.py
    check layers "$bin/python" -m pytest --quiet tests/layers_test.py
    exit "$status"
    ;;
  *)
    echo "usage: scripts/lint.sh [format|tidy]" >&2
    exit 2
    ;;
esac
