#!/usr/bin/env bash
# scripts/debian_sources.sh FOLDER NAME:PACKAGE... unpacks Debian's source packages as FOLDER/NAME.
# A private copy of apt's settings asks the same mirrors for them, and needs no root.
set -euo pipefail
mkdir -p "$1"/work/{sources,lists/partial}
cd "$1/work"
for file in /etc/apt/sources.list /etc/apt/sources.list.d/*.{list,sources}; do
  [ -r "$file" ] || continue
  sed -E 's/^deb\s/deb-src /; s/^Types:.*/Types: deb-src/' "$file" >"sources/${file##*/}"
done
apt=(-o Dir::Etc::SourceList=/dev/null -o Dir::Etc::SourceParts="$PWD/sources"
  -o Dir::State::Lists="$PWD/lists" -o Dir::Cache="$PWD" -o APT::Sandbox::User="$(id -un)")
apt-get -qq "${apt[@]}" update || true # Repositories of third parties often have no sources.
for pair in "${@:2}"; do
  package=${pair#*:}
  for version in $(apt-cache "${apt[@]}" madison "$package" | cut -d'|' -f2 | sort -urV); do
    apt-get -qq "${apt[@]}" --only-source source "$package=$version" &>log && break
    echo "setup: warning: the mirror has no source of $package $version; trying an older one" >&2
  done
  mv "$package"-*/ "../${pair%:*}" || { cat log >&2 && exit 1; }
done
cd .. && rm -rf work
