#!/usr/bin/env bash
# scripts/setup_libzip.sh compiles build/libzip/libzip.a from the source of the installed Debian
# package. Debian has no static libzip, and its shared one would bring OpenSSL and bzip2 into the
# wheel, although the command only lists the members of zip files.
set -euo pipefail
cd "$(dirname "$0")/.."
folder=$PWD/build/libzip

version=$(dpkg-query --show --showformat='${source:Version}' libzip-dev)
state="$version $(cksum scripts/setup_libzip.sh)"
[ "$(cat "$folder/state" 2>/dev/null)" != "$state" ] || exit 0

echo "setup: compiling libzip $version for the wheel"
rm -rf "$folder"
mkdir -p "$folder"/work/{sources,lists/partial}
cd "$folder/work"

# A private copy of apt's sources asks the same mirrors for source packages, and needs no root.
for file in /etc/apt/sources.list /etc/apt/sources.list.d/*.{list,sources}; do
  [ -r "$file" ] || continue
  sed -E 's/^deb\s/deb-src /; s/^Types:.*/Types: deb-src/' "$file" >"sources/${file##*/}"
done
apt=(apt-get -qq -o Dir::Etc::SourceList=/dev/null -o Dir::Etc::SourceParts="$PWD/sources"
  -o Dir::State::Lists="$PWD/lists" -o Dir::Cache="$PWD" -o APT::Sandbox::User="$(id -un)")
"${apt[@]}" update || true # Repositories of third parties often have no source packages.
"${apt[@]}" source "libzip=$version" >/dev/null

quietly() { "$@" >log 2>&1 || { cat log >&2 && exit 1; }; }

# CMake 4 refuses libzip 1.7 without the policy version, and arc4random would require glibc 2.36.
quietly cmake -S libzip-*/ -B objects -G Ninja -DCMAKE_POLICY_VERSION_MINIMUM=3.5 \
  -DHAVE_ARC4RANDOM=OFF -DCMAKE_BUILD_TYPE=MinSizeRel -DCMAKE_POSITION_INDEPENDENT_CODE=ON \
  -DBUILD_{SHARED_LIBS,TOOLS,REGRESS,OSSFUZZ,EXAMPLES,DOC}=OFF \
  -DENABLE_{BZIP2,LZMA,ZSTD,COMMONCRYPTO,GNUTLS,MBEDTLS,OPENSSL,WINDOWS_CRYPTO}=OFF
quietly cmake --build objects --target zip

mv objects/lib/libzip.a "$folder"
cd "$folder"
rm -rf work
printf '%s' "$state" >state
