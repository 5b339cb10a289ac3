"""The size of the GPU's messages beside `hhuff`'s frames, for a folder of safetensors files.

A file's tensors lie in one buffer for the GPU, as in a bucket, whereas `hhuff` codes each alone.
Without a GPU, run it as `testbed/cuda/run.sh python -m bench.gpu.sizes FOLDER`.
"""

import argparse
import statistics
from pathlib import Path

import gradwire
import torch
from safetensors.torch import load_file

from testbed.cuda.messages import encode


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path)
    print("| File | GPU | `hhuff` | Above |\n|---|--:|--:|--:|")
    gaps = []
    for path in sorted(parser.parse_args().folder.glob("*.safetensors")):
        tensors = load_file(path).values()
        values = torch.cat([tensor.flatten() for tensor in tensors])
        gpu = len(encode(values.cuda())) / values.nbytes
        host = sum(len(gradwire.compress(t, method="hhuff")) for t in tensors) / values.nbytes
        gaps.append(gpu - host)
        print(f"| {path.stem} | {gpu:.3f} | {host:.3f} | {gpu - host:.4f} |")
    print(f"\nThe median is {statistics.median(gaps):.4f} above, and the worst {max(gaps):.4f}.")


if __name__ == "__main__":
    main()
