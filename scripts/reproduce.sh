#!/usr/bin/env bash
# scripts/reproduce.sh [PART...] measures what docs/papers and published.md report, into
# build/reproduce. Without a part it runs all; the long ones resume after an interrupt.
#   codec        the hybrid Huffman paper, other codecs and repeated values (45 minutes, 11 GB)
#   study        accuracy and bytes of all lossy methods on small models (2.5 CPU hours)
#   lgc          LGC beside controls that have learned nothing (1.5 CPU hours)
#   long         DGC until convergence, and pre-training under AdamW (4 CPU hours)
#   pretrained   fine-tuning DistilGPT2 (2.5 CPU hours)
#   systems      policies, pipelines, gossip, masks, DiLoCo, deltas and sharding (half an hour)
#   links        step times on emulated links; needs root (20 minutes)
#   hardware     the ANS and H.Huff cores
# IMAGES and TEXTS name data sets for `codec`, each with a folder per class; see bench/README.md.
set -euo pipefail
cd "$(dirname "$0")/.."
output=build/reproduce
processes=${PROCESSES:-2} # of the two studies; DistilGPT2 takes 6 GB in each
gradient=build/gradients/gpt2-f32.safetensors
export OMP_NUM_THREADS=1

# record NAME MODULE [ARGUMENT...] runs a benchmark and keeps what it prints.
record() {
  local name=$1
  shift
  echo "reproduce: python -m $*"
  .venv/bin/python -m bench.record "$output/$name.txt" "$@"
}

capture_gpt2() {
  [ -f "$gradient" ] || .venv/bin/python -m bench.training.capture build/gradients --models gpt2
}

part_codec() {
  .venv/bin/python -m bench.codec.capture ${IMAGES:+--images "$IMAGES"} ${TEXTS:+--texts "$TEXTS"}
  record codec bench.codec.paper --output "$output"
  .venv/bin/python -m bench.training.capture build/gradients --models resnet-50 gpt2 bert-base-uncased
  record codec-table bench.codec.run --corpus build/gradients --output "$output" --rounds 1 \
    --only {resnet-50,gpt2,bert-base-uncased}-{f32,bf16} --skip "zstd-19 planes"
  record repeats bench.codec.repeats --output "$output"
  record size-curve bench.codec.size_curve --corpus build/gradients/papers/samples --output "$output"
}

part_study() {
  record study bench.methods.study --output "$output" --processes "$processes"
  record shapes bench.methods.shapes --output "$output"
  record muon bench.methods.muon --output "$output" --processes "$processes"
}

part_lgc() {
  record lgc-long bench.methods.long.lgc --output "$output" --processes "$processes"
  record lgc bench.methods.lgc --output "$output" --processes "$processes"
}

part_long() {
  record long bench.methods.long --output "$output"
  record powersgd-long bench.methods.long.causes
}

part_pretrained() {
  record rates bench.methods.rates --output "$output"
  record pretrained bench.methods.pretrained --output "$output" --processes "$processes"
}

part_systems() {
  capture_gpt2
  record lgreco bench.systems.lgreco "$gradient"
  record policies-fashion bench.systems.policies fashion
  record policies-text bench.systems.policies text
  record optimus bench.systems.optimus --seeds 0 1 2
  record choco bench.systems.choco --epochs 3
  record mpd bench.systems.mpd
  record budget bench.systems.budget
  record delta-dnn bench.deltas.errors
  record diloco bench.diloco.loss ddp "none lr=1" \
    "sparseloco(keep=0.04,decay=0.8,dense_vectors=false,defaults=plain) lr=2.5" "sparseloco(keep=0.015625,defaults=plain)"
  record blockwise bench.methods.sharded --logical --specs "blockwise(bits=4)"
}

part_links() {
  capture_gpt2
  record links bench.training.run --suites lossy sharded --steps 3 --output "$output"
  record auto bench.systems.planner 2500mbit f32:topk --steps 41
  record adaptive bench.systems.adaptive
  record diloco-overhead bench.diloco.overhead
  record step-times bench.methods.step_times --output "$output"
  if [ -f "$output/methods.json" ]; then # the study's steps and these times give times to a target
    record study bench.methods.study --output "$output" --report-only
  fi
}

part_hardware() { make hardware | tee "$output/hardware.txt"; }

[ $# -gt 0 ] || set -- codec study lgc long pretrained systems links hardware
for part in "$@"; do
  if ! declare -F "part_$part" >/dev/null; then
    echo "reproduce: unknown part '$part'; see the top of $0" >&2
    exit 2
  fi
  if [ "$part" = links ] && [ "$(id -u)" != 0 ]; then
    echo "reproduce: the part 'links' needs root; name the others, as in PARTS=\"codec study\"" >&2
    exit 2
  fi
done
mkdir -p "$output"
for part in "$@"; do "part_$part"; done
echo "reproduce: the results are in $output"
