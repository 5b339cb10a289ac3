"""Results of the training benchmark: one row per case and spec, as JSON and as Markdown."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

from bench.training.suites import REAL_AUTOCAST
from testbed.links import Link

Row = dict[str, Any]

TITLES = {
    "ddp": "DDP against plain DDP",
    "fsdp2": 'FSDP2 with gather="delta" against plain FSDP2',
    "fsdp2_whole": "FSDP2 against plain FSDP2",
    "fsdp2_gradients": "The gradient reduction of FSDP2 against plain FSDP2",
    "hsdp": "HSDP against plain HSDP",
    "optimizer": "ShardedOptimizer against DDP with AdamW",
    "backend": "One all-reduce on the gradwire backend against Gloo",
    "diloco": "A round of DiLoCo",
    "doctor": "The predictions of gradwire.doctor",
    "bytes": "Bytes by ranks and gradient accumulation",
    "finetune": "examples/finetune.py against plain DDP, with real compute",
}


def relative(row: Row, name: str) -> float:
    """A measurement as a multiple of plain PyTorch's."""
    return float(row["measured"][name] / row["plain"][name])


def speed_up(row: Row) -> float:
    return 1 / relative(row, "step_ms")


def link_use(row: Row, which: str) -> float:
    """The share of the bandwidth that the busiest host uses; `which` is "plain" or "measured"."""
    capacity = Link.parse(row["link"]).megabits * 125 * row[which]["step_ms"]
    return float(row[which]["wire_bytes"] / capacity)


def has_plain_baseline(row: Row) -> bool:
    """Otherwise the row's "plain" is the same spec over one connection."""
    return bool(row.get("baseline", "plain") == "plain")


def layout(row: Row) -> str:
    return f"{row['ranks'] // row['per_host']} x {row['per_host']}"


def _beside_plain(value: Callable[[Row, str], float]) -> Callable[[Row], str]:
    return lambda row: f"{value(row, 'measured'):.2f} ({value(row, 'plain'):.2f})"


def _prediction(row: Row, which: str) -> str:
    if "predicted_ms" not in row:
        return "-"
    predicted = row["predicted_ms"][which]
    return f"{predicted:.0f} ({predicted / row[which]['step_ms'] - 1:+.0%})"


def _in_use(row: Row) -> str:
    level = None if row["level"] is None else f"level {row['level']}"
    return ", ".join(filter(None, [row.get("choice"), level])) or "-"


COLUMNS: dict[str, Callable[[Row], object]] = {
    "link": lambda row: Link.parse(row["link"]),
    "hosts x ranks": layout,
    "model": lambda row: row["model"],
    "elements": lambda row: f"{row['elements'] / 1e6:.1f} M",
    "dtype": lambda row: row["dtype"],
    "micro-batches": lambda row: row["micro_batches"],
    "compute ms": lambda row: row["compute_ms"],
    "spec": lambda row: f"`{row['spec']}`",
    "in use": _in_use,
    "plain ms": lambda row: round(row["plain"]["step_ms"]),
    "step ms": lambda row: round(row["measured"]["step_ms"]),
    "predicted plain ms": lambda row: _prediction(row, "plain"),
    "predicted step ms": lambda row: _prediction(row, "measured"),
    "speed-up": lambda row: f"{speed_up(row):.2f}",
    "bytes allow": lambda row: f"{1 / relative(row, 'wire_bytes'):.2f}",
    "bytes": lambda row: f"{relative(row, 'wire_bytes'):.3f}",
    "MB per host (plain)": _beside_plain(lambda row, which: row[which]["wire_bytes"] / 1e6),
    "link use (plain)": _beside_plain(link_use),
    "CPU ms": lambda row: f"{row['measured']['cpu_ms']:.0f} ({relative(row, 'cpu_ms'):.2f}x)",
    "bit-identical": lambda row: {True: "yes", False: "no", None: "-"}[row["equal"]],
}
_TIMES_AND_BYTES = {"bytes allow", "link use (plain)", "CPU ms"}
OMITTED = {
    "bytes": {"link", "in use", "plain ms", "step ms", "speed-up", *_TIMES_AND_BYTES},
    "finetune": {"elements", "micro-batches", "bytes", "MB per host (plain)", *_TIMES_AND_BYTES},
}


def _cells(row: Row) -> dict[str, str]:
    omitted = OMITTED.get(
        row["kind"], set() if row["dtype"] == REAL_AUTOCAST else {"micro-batches"}
    )
    if not row["compute_ms"]:
        omitted = omitted | {"compute ms"}
    if row["kind"] != "doctor":
        omitted = omitted | {"predicted plain ms", "predicted step ms"}
    baseline = "plain" if has_plain_baseline(row) else "one connection"
    return {
        name.replace("plain", baseline): str(cell(row))
        for name, cell in COLUMNS.items()
        if name not in omitted
    }


def summary(row: Row) -> str:
    if "error" in row:
        return f"{row['kind']}, {layout(row)}, {row['link']}: {row['spec']} failed: {row['error']}"
    return f"{row['kind']}: " + "; ".join(f"{name} {cell}" for name, cell in _cells(row).items())


def _key(row: Row) -> tuple[Any, ...]:
    rest = [row[name] for name in ("model", "dtype", "micro_batches", "compute_ms", "spec")]
    rest.append(has_plain_baseline(row))
    return row["kind"], row["ranks"], row["per_host"], Link.parse(row["link"]), *rest


def merge(path: Path, new_rows: list[Row]) -> list[Row]:
    """Add rows to a JSON file, replacing those of the same case and spec. Returns all rows."""
    old_rows = json.loads(path.read_text()) if path.exists() else []
    rows = [*old_rows, *new_rows]
    for row in rows:  # earlier releases did not write these
        row.setdefault("per_host", 1)
        row.setdefault("compute_ms", 0)
    rows = sorted({_key(row): row for row in rows}.values(), key=_key)
    path.write_text("[\n" + ",\n".join(map(json.dumps, rows)) + "\n]\n")
    return rows


def _title(row: Row) -> str:
    title = TITLES[row["kind"]]
    if not has_plain_baseline(row):
        title = f"{title.partition(' against ')[0]}: several connections against one"
    hosts = ", several ranks per host" if row["per_host"] > 1 and row["kind"] != "doctor" else ""
    compute = ", simulated compute" if row["compute_ms"] else ""
    return title + hosts + compute + (", real autocast" if row["dtype"] == REAL_AUTOCAST else "")


def markdown(rows: list[Row]) -> str:
    lines = [
        "# Training benchmark results",
        "",
        "Generated by `make bench-training`; bench/README.md explains the method.",
        "Gradients are replayed unless stated otherwise. A speed-up below 1 is a slowdown.",
        "",
        *sorted({f"- {row['source']}" for row in rows}),
    ]
    order = {_title(row): list(TITLES).index(row["kind"]) for row in rows}
    for title in sorted(order, key=lambda title: (order[title], title)):
        cells = [_cells(row) for row in rows if _title(row) == title]
        table = [list(cells[0]), ["---"] * len(cells[0]), *(list(c.values()) for c in cells)]
        lines += ["", f"## {title}", "", *(f"| {' | '.join(line)} |" for line in table)]
    return "\n".join(lines) + "\n"
