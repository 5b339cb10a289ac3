"""Rewrite the manual's tables of methods from the registry: ``python -m tools.support_table``."""

from __future__ import annotations

import re
from pathlib import Path

from gradwire import _core, lossy_methods
from gradwire.torch._config.spec import describe_spec
from gradwire.torch._config.support import FRONT_ENDS, is_supported

MANUAL = Path(__file__).resolve().parent.parent / "docs/reference/methods.md"
_AUTO = re.compile(r"; auto: (\S+)(?: in training.*, otherwise (\S+))?$")
_USUAL = {
    *("start=0", "nan=refuse", "force=false", "decay=1", "defaults=auto", "dense_below=0"),
    *("schedule=0.25/0.0625/0.015625/0.004", "dense_vectors=true", "way=smaller"),
}


def table_specs() -> list[str]:
    """Every name with its defaults, and the variants that declare something else."""
    variants = {
        "auto": ["auto(method=topk)"],
        "bf16": ["bf16+lossless", "bf16+auto"],
        "qsgd": ["qsgd(feedback=true)"],
    }
    return [spec for name, _ in _core.specs() for spec in (name, *variants.get(name, ()))]


def support_table() -> str:
    """Spec by front end in Markdown. Specs that are alike in every column share a row."""
    rows: dict[tuple[str, ...], list[str]] = {}
    for spec in table_specs():
        info = describe_spec(spec)
        state = f"{info.state_bytes} B, {info.state}" if info.state_bytes else "none"
        cells = ("yes" if is_supported(spec, name) else "-" for name in FRONT_ENDS)
        label = f"`{spec}`" + (" (experimental)" if info.is_experimental else "")
        rows.setdefault((state, *cells), []).append(label)
    lines = [[", ".join(labels), *cells] for cells, labels in rows.items()]
    return _markdown(["Spec", "State per element", *FRONT_ENDS], lines)


def defaults_table() -> str:
    """The lossy methods with their defaults, the experimental ones last."""
    lines = []
    for name in sorted(lossy_methods(), key=lambda name: describe_spec(name).is_experimental):
        summary, source, parameters = _core.describe_method(name)
        tuned, plain = [], []
        for key, default, meaning in parameters:
            auto = _AUTO.search(meaning) if default == "auto" else None
            tuned.append(f"{key}={auto[1] if auto else default}")
            if auto and auto[2]:
                plain.append(f"{key}={auto[2]}")
        label = f"`{name}`" + (" (experimental)" if describe_spec(name).is_experimental else "")
        unusual = [word for word in tuned if word not in _USUAL]
        cells = (" ".join(f"`{word}`" for word in words) for words in (unusual, plain))
        lines.append([label, summary, *cells, source])
    heading = ["Method", "Sends", "Defaults in training", "Plain defaults, where they differ"]
    return _markdown([*heading, "Source"], lines)


def _markdown(heading: list[str], rows: list[list[str]]) -> str:
    return "\n".join(f"| {' | '.join(line)} |" for line in [heading, ["---"] * len(heading), *rows])


def updated_manual() -> str:
    text = MANUAL.read_text(encoding="utf-8")
    for table in (support_table(), defaults_table()):
        start = " | ".join(table.split(" | ")[:2])  # of the heading
        found = re.findall(rf"^{re.escape(start)} \|.*(?:\n\|.*)*", text, re.MULTILINE)
        if len(found) != 1:
            raise ValueError(f"{MANUAL} has {len(found)} tables that begin with {start!r}")
        text = text.replace(found[0], table)
    return text


if __name__ == "__main__":
    MANUAL.write_text(updated_manual(), encoding="utf-8")
