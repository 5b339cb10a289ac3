"""The gradients that the ranks of rank.cc read."""

import argparse
from pathlib import Path

from bench.nccl.inputs import MODEL, prepare
from bench.training.captured import autocast_capture, capture_missing, capture_missing_autocast

DATA = ("f32", "autocast")


def write_shapes(path: Path, capture: Path, elements: int) -> None:
    """Write the rows and columns of each tensor in a sample. A vector is one row."""
    # This import takes seconds, and most runs find their inputs prepared.
    from bench.training.replay import load_sample

    lines = []
    for tensor in load_sample(capture, elements):
        rows = len(tensor) if tensor.dim() > 1 else 1
        lines.append(f"{rows} {tensor.numel() // rows}\n")
    path.write_text("".join(lines))


def input_arguments(args: argparse.Namespace, data: str, ranks: int) -> list[str]:
    if data == "autocast":
        capture_missing_autocast(MODEL, {1}, args.captures)
        capture = autocast_capture(args.captures, MODEL, 1)
    else:
        capture_missing({MODEL}, args.captures)
        capture = args.captures / f"{MODEL}-f32.safetensors"
    elements = args.mib << 18
    # A sample has only about the requested size, and the ranks read no more than they need.
    sampled = elements * 65 // 64
    shapes = prepare(data, ranks, sampled, capture)[0].with_suffix(".shapes")
    if not shapes.exists():
        write_shapes(shapes, capture, sampled)
    return [str(shapes.with_suffix("")), str(elements)]
