"""Turn the sizes.json and speed.json of a folder into codec.md and its chart."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from bench.codec import chart
from bench.common import machine
from bench.common.tables import markdown_table

CHARTED = "vit-late-bf16"
NAMED_BASELINES = ("zstd-1 planes", "zipnn", "ndzip")  #: These have columns of their own.
SIZE_LEGEND = "ndzip's size is calculated from its format, which has no bf16.\n"
SPEED_HEADING = ["codec", "size fraction", "encode GB/s", "of memcpy", "decode GB/s", "of memcpy"]


def _read(path: Path) -> tuple[str, dict[str, Any]]:
    results = json.loads(path.read_text())
    versions = ", ".join(f"{name} {version}" for name, version in results["versions"].items())
    return f"{machine.markdown(results)}Baselines: {versions or 'none'}.\n", results["files"]


def _size_table(files: dict[str, Any]) -> str:
    rows = []
    for name, file in files.items():
        figures = [file["zero_share"], file["order0_bound"], *file["levels"].values()]
        best = min(((size, codec) for codec, size in file["baselines"].items()), default=None)
        figures += [file["baselines"].get(codec) for codec in NAMED_BASELINES]
        cells = ["" if x is None else f"{x:.4f}" for x in figures]
        rows.append([name, *cells, f"{best[0]:.4f} {best[1]}" if best else ""])
    levels = next(iter(files.values()))["levels"]
    return markdown_table(["file", "zeros", "H0", *levels, *NAMED_BASELINES, "best baseline"], rows)


def _codecs(file: dict[str, Any]) -> list[chart.Shares]:
    found = [chart.Shares(name, **figures) for name, figures in file["contenders"].items()]
    return sorted(found, key=lambda codec: codec.size_fraction)


def _speed_tables(files: dict[str, Any]) -> Iterator[str]:
    for name, file in files.items():
        units = (file["memcpy_bytes_per_s"] / 1e9, 1)
        rows = [
            [codec, f"{size:.4f}", *(f"{speed * unit:.3f}" for speed in speeds for unit in units)]
            for codec, size, *speeds in _codecs(file)
        ]
        yield f"### {name}\n\n{markdown_table(SPEED_HEADING, rows)}"
        if "memory" in file:
            peaks = ", ".join(f"{key} {size / 2**20:.0f}" for key, size in file["memory"].items())
            yield f"Peak memory of the command line tool, in MiB: {peaks}.\n"


def write(folder: Path) -> str:
    """Report whichever of the two results exist, and return the text."""
    parts = ["# Codec benchmark results\n"]
    if (path := folder / "sizes.json").exists():
        source, files = _read(path)
        parts += ["## Size fraction\n", source, SIZE_LEGEND, _size_table(files)]
    if (path := folder / "speed.json").exists():
        source, files = _read(path)
        name = CHARTED if CHARTED in files else next(iter(files))
        chart.draw(_codecs(files[name]), name, [folder / "codec.png"])
        parts += ["## Throughput\n", source, "![Size against throughput](codec.png)\n"]
        parts += _speed_tables(files)
    text = "\n".join(parts)
    (folder / "codec.md").write_text(text)
    return text
