"""What rank.cc prints, and the tables of it."""

import statistics
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass

from bench.common.tables import markdown_table

DGC = "dgc(warmup=0)"
CONTENDERS = {
    "alone": "No exchange",
    "flat": "MPI, one buffer",
    "buckets": "MPI, buckets in a thread",
    "auto": "Default",
    "none": "`none`",
    "hhuff": "`hhuff`",
    DGC: f"`{DGC}`",
}
HEAD = (
    "## The LSTM's head",
    "This share of its bytes has been passed to MPI when the recurrent pass ends, under `none`.",
)
_LOSSLESS = ("flat", "buckets", "auto", "none", "hhuff")


@dataclass(frozen=True)
class Row:
    model: str
    link: str
    batch: int
    gradient_bytes: int
    milliseconds: dict[str, list[float]]  #: of each contender's steps
    shares: dict[str, list[float]]  #: of the bytes of an uncompressed all-reduce
    head: list[float]  #: the LSTM's bytes that were sent in time, over those of its head

    def median(self, name: str) -> float:
        return statistics.median(self.milliseconds[name])

    def speed_up(self, name: str) -> float:
        return self.median("flat") / self.median(name)


def figures(output: str, kind: str, name: str, column: int) -> list[float]:
    """Return a column of a contender's lines of one kind."""
    lines = map(str.split, output.splitlines())
    return [float(words[column]) for words in lines if words[:2] == [kind, name]]


def parse(output: str, model: str, link: str) -> list[Row]:
    """Return a row for each batch size. Raises RuntimeError if the job's weights are wrong."""
    lines = [line.split() for line in output.splitlines()]
    hashes = defaultdict(set)
    for _, name, size, digest in (words for words in lines if words[:1] == ["weights"]):
        hashes[name].add(digest)
        gradient_bytes = int(size)
    if hashes.keys() != CONTENDERS.keys():
        raise RuntimeError(f"{model}, {link}: the job has not printed every contender's weights")
    for name in (*_LOSSLESS, DGC):
        if len(hashes[name]) > 1:
            raise RuntimeError(f"{model}, {link}: the ranks' weights differ under {name}")
        if name in _LOSSLESS and hashes[name] != hashes["flat"]:
            raise RuntimeError(f"{model}, {link}: the weights under {name} are not plain MPI's")
    rows: dict[str, Row] = {}
    head = figures(output, "head", "none", 2)
    for _, name, batch, time, share in (words for words in lines if words[:1] == ["step"]):
        row = rows.setdefault(batch, Row(model, link, int(batch), gradient_bytes, {}, {}, head))
        row.milliseconds.setdefault(name, []).append(float(time))
        row.shares.setdefault(name, []).append(float(share))
    return list(rows.values())


def _spread(row: Row) -> float:
    return max((max(times) - min(times)) / row.median(n) for n, times in row.milliseconds.items())


def tables(rows: Sequence[Row]) -> list[str]:
    """Return the report's headings, sentences and tables."""
    heading = ["Model", "Link", "Batch"]
    others = [name for name in CONTENDERS if name != "flat"]
    speed_ups, times, shares = [], [], []
    for row in rows:
        case = [row.model, row.link, str(row.batch)]
        speed_ups.append([*case, *(f"{row.speed_up(name):.2f}" for name in others)])
        medians = [f"{row.median(name):.0f}" for name in CONTENDERS]
        times.append([*case, *medians, str(len(row.milliseconds["flat"])), f"{_spread(row):.0%}"])
        sent = [f"{statistics.mean(row.shares[name]):.2%}" for name in ("auto", "hhuff", DGC)]
        shares.append([*case, f"{row.gradient_bytes / 1e6:.1f}", *sent])
    heads = [[row.link, f"{min(1, statistics.median(row.head)):.2f}"] for row in rows if row.head]
    return [
        "## Speed-up",
        "The baseline is `MPI_Allreduce` of one buffer after the backward pass.",
        markdown_table([*heading, *(CONTENDERS[name] for name in others)], speed_ups),
        "## Median milliseconds per step",
        "The spread is the widest range of a contender's steps, relative to its median.",
        markdown_table([*heading, *CONTENDERS.values(), "Steps", "Spread"], times),
        "## Bytes sent",
        "These are shares of an uncompressed all-reduce.",
        markdown_table([*heading, "Gradient, MB", "Default", "`hhuff`", CONTENDERS[DGC]], shares),
        *([*HEAD, markdown_table(["Link", "Share"], heads)] if heads else []),
    ]
