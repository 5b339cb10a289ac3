"""Rewrite the table of spec by front end in the manual: ``python -m tools.support_table``."""

from __future__ import annotations

import re
from pathlib import Path

from gradwire import _core
from gradwire.torch._config.spec import describe_spec
from gradwire.torch._config.support import FRONT_ENDS, is_supported

MANUAL = Path(__file__).resolve().parent.parent / "docs/reference/methods.md"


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
    lines = [["Spec", "State per element", *FRONT_ENDS], ["---"] * (2 + len(FRONT_ENDS))]
    lines += [[", ".join(labels), *cells] for cells, labels in rows.items()]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def updated_manual() -> str:
    table = re.compile(r"^\| Spec \| State per element \|.*(?:\n\|.*)*", re.MULTILINE)
    text, found = table.subn(lambda _: support_table(), MANUAL.read_text(encoding="utf-8"))
    if found != 1:
        raise ValueError(f"{MANUAL} has {found} tables of spec by front end")
    return text


if __name__ == "__main__":
    MANUAL.write_text(updated_manual(), encoding="utf-8")
