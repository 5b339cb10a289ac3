"""Peak resident memory of publishing and updating, as a multiple of the model's size.

    python -m bench.deltas.memory [--megabytes N] [--largest SHARE] [--dtype NAME] [--fsspec]

Each side runs in a process of its own. The model is counted; the interpreter's memory before the
model exists is not. Linux only.
"""

from __future__ import annotations

import argparse
import importlib
import tempfile
from typing import Any

from bench.common import tables
from testbed.weight_memory import Size, peaks


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--megabytes", type=int, default=2000)
    parser.add_argument("--largest", type=float, default=0.1, help="share of the largest tensor")
    parser.add_argument("--dtype", default="bf16")
    parser.add_argument("--fsspec", action="store_true", help="reach the folder through fsspec")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        store: Any = folder
        if arguments.fsspec:
            store = importlib.import_module("fsspec").filesystem(
                "dir", path=folder, target_protocol="file"
            )
        found = peaks(store, Size(arguments.megabytes, arguments.largest, arguments.dtype))
    rows = [[step, f"{multiple:.2f}", f"{seconds:.1f}"] for step, multiple, seconds in found]
    print(tables.markdown_table(["step", "peak over model", "CPU s"], rows))


if __name__ == "__main__":
    main()
