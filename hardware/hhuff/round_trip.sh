#!/usr/bin/env bash
# hardware/hhuff/round_trip.sh FILE.safetensors takes a file from the encoder core to
# `gradwire decompress`, and from `gradwire compress` to the decoder core. Run it in the root.
set -euo pipefail
file=${1:?usage: hardware/hhuff/round_trip.sh FILE.safetensors}
cores=build/hardware/bin/hhuff
gradwire=build/release/gradwire
out=$(mktemp -d)
trap 'rm -r "$out"' EXIT

$cores compress "$file" -o "$out/core.gw"
$gradwire decompress "$out/core.gw" -o "$out/library.safetensors" --quiet
cmp "$file" "$out/library.safetensors"

$gradwire compress "$file" -o "$out/library.gw" --method hhuff --quiet
chmod 600 "$out/library.gw"
$cores decompress "$out/library.gw" -o "$out/core.safetensors"
[ "$(stat -c %a "$out/core.safetensors")" = 600 ] # A private file stays private.
cmp "$file" "$out/core.safetensors"
echo "Both round trips restore every byte."
