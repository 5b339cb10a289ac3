#!/usr/bin/env bash
# Configure and build a preset: scripts/build.sh PRESET TARGET [cmake arguments].
# One build of a preset runs at a time; a build folder of a moved checkout is made anew.
set -euo pipefail
cd "$(dirname "$0")/.."
source scripts/tools.sh
preset=$1 target=$2
shift 2
export CCACHE_BASEDIR=$PWD # relative paths, so that a wheel's build can reuse the objects

mkdir -p "build/$preset"
exec 9>"build/.$preset.lock"
if command -v flock >/dev/null; then flock 9; fi

cache=build/$preset/CMakeCache.txt
if [ -f "$cache" ] && ! grep -qxF "CMAKE_HOME_DIRECTORY:INTERNAL=$PWD" "$cache"; then
  rm -rf "build/$preset"
fi
[ -f "$cache" ] || echo "build: configuring '$preset'; its first build takes a few minutes"
export NINJA_STATUS=${NINJA_STATUS:-'[%f of %t files, %e s] '}
cmake --preset "$preset" --log-level=WARNING "$@" >/dev/null  # warnings and errors: stderr
with_huge_pages cmake --build --preset "$preset" --target "$target"
