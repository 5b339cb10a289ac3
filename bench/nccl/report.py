"""The table of results."""

from collections.abc import Sequence
from statistics import median

from bench.nccl.inputs import DATA
from bench.nccl.measure import Case, Run
from testbed.nccl.contender import Contender

HEADING = [
    "Hosts, link",
    "Data",
    "Transport",
    "Step ms",
    "Range",
    "Speed-up",
    "MB sent",
    "Link use",
    "CPU ms",
    "Peak MB",
    "Equal sums",
]

LEGEND = (
    "*Step ms* is the median over the runs of each run's median step, and *Range* spans the runs. "
    "*Speed-up* is over the first transport of the same case, and *Equal sums* compares the bits "
    "of every rank in every run with that transport's. *MB sent* (per step), *Link use*, *CPU ms* "
    "(per step) and *Peak MB* (resident memory) are those of host 0. The CPU time leaves out the "
    "stand-in for the GPU, and includes NCCL's proxy thread, which polls without pause.\n"
)


def have_equal_sums(runs: Sequence[Run]) -> bool:
    return len({digest for run in runs for digest in run.sum_digests}) == 1


def rows(case: Case, contenders: Sequence[Contender], runs: Sequence[list[Run]]) -> list[list[str]]:
    """Return a row for each contender. The first is the baseline."""
    baseline, result = median(run.seconds for run in runs[0]), []
    for contender, own in zip(contenders, runs, strict=True):
        times = [run.seconds for run in own]
        seconds, sent = median(times), median(run.wire_bytes for run in own)
        result.append(
            [
                f"{case.hosts}, {case.link}",
                DATA[case.data].label,
                contender.label,
                f"{1e3 * seconds:.1f}",
                f"{1e3 * min(times):.0f}-{1e3 * max(times):.0f}",
                f"{baseline / seconds:.2f}",
                f"{sent / 1e6:.2f}",
                f"{8e-6 * sent / seconds / case.link.megabits:.2f}",
                f"{1e3 * median(run.cpu_seconds for run in own):.0f}",
                f"{median(run.peak_memory_bytes for run in own) / 1e6:.0f}",
                "yes" if have_equal_sums([*runs[0], *own]) else "NO",
            ]
        )
    return result
