"""The sizes of the collectives that the doctor runs, within a limit on their time."""

from __future__ import annotations

from collections.abc import Callable

from gradwire.doctor.job import Job
from gradwire.doctor.nccl.collectives import CASES, NEW, REDUCTIONS, Planned
from gradwire.doctor.nccl.traffic import COLLECTIVES, SHARDED_KINDS, Case

#: This is a layer of 50 MiB in 16 bits. Larger messages take proportionally longer.
_MAX_ELEMENTS = 25 * 2**20
#: A sharded model is assumed to have this many layers, which is typical below a billion parameters.
_LAYERS = 16
#: These are elements per rank. NCCL chooses its protocol and algorithm by size.
_SMALL, _MEDIUM, _LARGE = 101, 30_001, 2**18
#: One operation may take this long on plain NCCL, beyond its latency. A run has up to 20 large
#: operations of the job's own kinds, and up to 38 of the other kinds.
_OWN_LIMIT_S, _OTHER_LIMIT_S = 4.0, 0.5

#: Returns the seconds that an operation takes on so many elements. All ranks get the same value.
Timer = Callable[[str, int], float]


def message_elements(job: Job, kind: str) -> int:
    """Return the size of the job's own collectives, which carry a bucket or a layer each."""
    if kind == "ddp":
        return job.bucket
    layers = _LAYERS if kind in SHARDED_KINDS else 1
    return min(max(job.parameters // layers, 1), _MAX_ELEMENTS)


def own_cases(kind: str) -> set[Case]:
    """Weights that do not fit into the history take as long as new values, so those count too."""
    return {*COLLECTIVES[kind], *((operation, NEW) for operation, _ in COLLECTIVES[kind])}


def make_plan(job: Job, kind: str, ranks: int, timer: Timer) -> list[Planned]:
    """Run every case in three sizes. The job's own cases end with the size of its messages."""
    large = min(_LARGE, _MAX_ELEMENTS // ranks)
    large = _affordable(large, _OTHER_LIMIT_S, lambda count: timer("all-reduce", count * ranks))
    # The job's slowest operation is its reduction, if it has one.
    slowest = max(COLLECTIVES[kind], key=lambda case: case[0] in REDUCTIONS)[0]
    own = message_elements(job, kind) // ranks
    if own > large:
        own = _affordable(own, _OWN_LIMIT_S, lambda count: timer(slowest, count * ranks))
    medium = max(min(_MEDIUM, large // 8 | 1), _SMALL)
    plan = [(*case, count * ranks) for count in (_SMALL, medium) for case in CASES]
    cases = own_cases(kind)
    return plan + [(*case, ranks * max(large, own if case in cases else 0)) for case in CASES]


def _affordable(wanted: int, limit_s: float, seconds_of: Callable[[int], float]) -> int:
    """Halve ``wanted`` until it takes at most ``limit_s`` longer than a small operation.

    The trials grow from a small size, so that none of them exceeds the limit either.
    """
    latency_s = min(seconds_of(_SMALL) for _ in range(2))  # The first call may connect.
    for halvings in range((wanted // _SMALL).bit_length() - 1, 0, -1):
        count = wanted >> halvings
        # A second trial tells a slow link from a lost packet or TCP's slow start.
        if all(seconds_of(count) - latency_s > limit_s / 2 for _ in range(2)):
            return count
    return wanted
