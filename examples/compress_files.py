"""Compress the tensors of safetensors files at every level, and check the round trip.

With safetensors installed: python examples/compress_files.py tests/data/*.safetensors
"""

import sys
from pathlib import Path

import gradwire
import ml_dtypes  # noqa: F401 (with it, NumPy and so load_file know bfloat16)
from safetensors.numpy import load_file


def main(paths: list[Path]) -> None:
    print(f"{'compressed / original size':32}  level 0  level 1  level 2  level 3")
    for path in paths:
        tensors = load_file(path)
        row = f"{path.stem:32}"
        for level in range(4):
            archive = gradwire.compress_batch(tensors, level=level)
            restored = gradwire.decompress_batch(archive)
            if any(restored[name].tobytes() != x.tobytes() for name, x in tensors.items()):
                raise SystemExit(f"{path}: level {level} changed a tensor")
            row += f"{len(archive) / path.stat().st_size:9.3f}"
        print(row)


if __name__ == "__main__":
    if len(sys.argv) < 2:
        raise SystemExit(__doc__)
    main([Path(name) for name in sys.argv[1:]])
