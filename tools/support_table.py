"""Rewrite the manual's tables of methods from the registry: ``python -m tools.support_table``."""

from __future__ import annotations

import re
from pathlib import Path

from gradwire import _core, lossy_methods
from gradwire.torch._config.spec import describe_spec
from gradwire.torch._config.support import FRONT_ENDS, is_supported

DOCS = Path(__file__).resolve().parent.parent / "docs"
_AUTO = re.compile(r"; auto: (\S+)(?: in training.*, otherwise (\S+))?$")
_USUAL = {
    *("start=0", "nan=refuse", "force=false", "decay=1", "defaults=", "dense_below=0"),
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
        if (info := describe_spec(spec)).is_experimental:
            continue
        state = f"{info.state_bytes} B, {info.state}" if info.state_bytes else "none"
        cells = ("yes" if is_supported(spec, name) else "-" for name in FRONT_ENDS)
        rows.setdefault((state, *cells), []).append(f"`{spec}`")
    lines = [[", ".join(labels), *cells] for cells, labels in rows.items()]
    return _markdown(["Spec", "State per element", *FRONT_ENDS], lines)


def defaults_table() -> str:
    """The lossy methods that are not experimental, with their defaults."""
    lines = []
    for name in lossy_methods():
        if describe_spec(name).is_experimental:
            continue
        summary, source, parameters = _core.describe_method(name)
        tuned, plain = [], []
        for key, default, meaning in parameters:
            auto = _AUTO.search(meaning) if default == "auto" else None
            tuned.append(f"{key}={auto[1] if auto else default}")
            if auto and auto[2]:
                plain.append(f"{key}={auto[2]}")
        unusual = [word.removesuffix("=") for word in tuned if word not in _USUAL]
        cells = (" ".join(f"`{word}`" for word in words) for words in (unusual, plain))
        lines.append([f"`{name}`", summary, *cells, source])
    heading = ["Method", "Sends", "Defaults in training", "Plain defaults, where they differ"]
    return _markdown([*heading, "Source"], lines)


def experimental_table() -> str:
    """The experimental methods, whose defaults are left to `gradwire methods`."""
    lines = []
    for name in lossy_methods():
        if describe_spec(name).is_experimental:
            summary, source, _ = _core.describe_method(name)
            lines.append([f"`{name}`", summary, source])
    return _markdown(["Experimental method", "Sends", "Source"], lines)


def _markdown(heading: list[str], rows: list[list[str]]) -> str:
    return "\n".join(f"| {' | '.join(line)} |" for line in [heading, ["---"] * len(heading), *rows])


def updated_pages() -> dict[Path, str]:
    """The text of each page that has such tables, with the current ones."""
    page = DOCS / "reference/methods.md"
    return {page: _with_tables(page, [support_table(), defaults_table(), experimental_table()])}


def _with_tables(page: Path, tables: list[str]) -> str:
    text = page.read_text(encoding="utf-8")
    for table in tables:
        start = " | ".join(table.split(" | ")[:2])  # of the heading
        found = re.findall(rf"^{re.escape(start)} \|.*(?:\n\|.*)*", text, re.MULTILINE)
        if len(found) != 1:
            raise ValueError(f"{page} has {len(found)} tables that begin with {start!r}")
        text = text.replace(found[0], table)
    return text


if __name__ == "__main__":
    for path, updated in updated_pages().items():
        path.write_text(updated, encoding="utf-8")
