#!/usr/bin/env bash
# scripts/fashion_mnist.sh OUTPUT [INSTALLED] unpacks Fashion-MNIST into the folder OUTPUT, without
# root. It takes the folder in FASHION_MNIST, or else the installed data, or else downloads Debian's
# package. A failed download leaves no OUTPUT and is no error, because `make papers` then goes on.
set -euo pipefail
output=$(realpath -m "$1") installed=${2:-/usr/share/datasets/fashion-mnist}
given=${FASHION_MNIST:+$(realpath -m "${FASHION_MNIST/#\~\//$HOME/}")}
cd "$(dirname "$0")/.."
source scripts/tools.sh

files=({train,t10k}-{images-idx3,labels-idx1}-ubyte)
package=dataset-fashion-mnist
url=https://deb.debian.org/debian/pool/main/d/$package/${package}_0.0~git20200523.55506a9-1_all.deb
sha256=39e172fe32dd318ebb3e512220c3beea2fa47d7e20bab348fb4e0922d6beefc0

has_files() {
  local file
  for file in "${files[@]}"; do [ -f "$1/$file" ] || [ -f "$1/$file.gz" ] || return 1; done
}

# The files reach the output only when all are complete.
unpack() {
  local file
  mkdir "$scratch/unpacked"
  for file in "${files[@]}"; do
    if [ -f "$1/$file" ]; then cat "$1/$file"; else gzip -dc "$1/$file.gz"; fi \
      >"$scratch/unpacked/$file"
  done
  mkdir -p "$output"
  mv "$scratch"/unpacked/* "$output"
}

# apt-get knows the site's mirror and verifies the package. The address serves all other systems.
download() {
  apt-get download -qq "$package" &>/dev/null && return
  rm -f ./*.deb
  curl --fail --silent --show-error --location --connect-timeout 15 --speed-time 30 \
    --output "$package.deb" "$url" && sha256sum --check --quiet <<<"$sha256  $package.deb"
}

if [ -z "$given" ] && has_files "$output"; then exit 0; fi
mkdir -p "$(dirname "$output")"
scratch=$(mktemp -d "$output.XXXXXX")
trap 'rm -rf "$scratch"' EXIT
cd "$scratch"

if [ -n "$given" ]; then
  for folder in "$given"{/FashionMNIST/raw,/raw,}; do # torchvision makes these subfolders.
    if has_files "$folder"; then
      unpack "$folder"
      exit 0
    fi
  done
  echo "papers: FASHION_MNIST names $given, which must have these files, with or without .gz:" >&2
  printf '  %s\n' "${files[@]}" >&2
  exit 1
elif has_files "$installed"; then
  unpack "$installed"
else
  echo "papers: downloading Fashion-MNIST (31 MB)"
  if download; then
    cmake -E tar xf ./*.deb
    cmake -E tar xf data.tar*
    unpack usr/share/datasets/fashion-mnist
  else
    echo "papers: the download failed; going on without the data" >&2
  fi
fi
