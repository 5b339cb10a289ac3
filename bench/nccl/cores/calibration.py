"""Compare slow motion with real time, where both are possible: with one core per node.

Work takes longer after each sleep, because the caches are cold. A contender's charge is the share
of its CPU time that has to count, so that an emulated step takes as long as a real one.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from statistics import median

from bench.nccl.collectives.cluster import Hardware
from bench.nccl.collectives.race import Case, Entry
from bench.nccl.collectives.training_step import WARM_UP, TrainingStep
from bench.nccl.cores.emulation import checked_race, slow_enough
from testbed.links import Link
from testbed.nccl.contender import NO_HELPER_THREADS, Contender

#: One core cannot fill this link, so the work alone determines the time.
LINK = Link(100_000, 0)
#: Single fits vary, so this many are pooled. Each has processes of its own.
FITS = 3


@dataclass(frozen=True)
class Calibration:
    #: For each fit, every emulated step took this many times the real one, when charged in full.
    fits: list[list[float]]
    #: With the pooled charge, each emulated step of another job took this many times the real one.
    checks: list[float]

    @property
    def charge(self) -> float:
        return 1 / median(ratio for fit in self.fits for ratio in fit)


def calibrate(
    contenders: Sequence[Contender], traffic: TrainingStep, factor: int, steps: int
) -> dict[str, Calibration]:
    """Fit each contender's charge on DDP, and check it on FSDP. The result is keyed by label."""

    def ratios(contender: Contender, job: str, charge: float, slow_down: int) -> list[float]:
        entries = [Entry(contender, Hardware(1, factor=each), charge) for each in (1, slow_down)]
        case = Case(LINK, replace(traffic, job=job), steps, WARM_UP if job == "fsdp" else 1)
        real, emulated = checked_race(entries, case)
        # A real node's core also plays its GPU, so only the other threads' time is comparable.
        return [slow.seconds / fast.cpu_s for fast, slow in zip(real, emulated, strict=True)]

    def measure(contender: Contender, job: str, charge: float) -> list[float]:
        return slow_enough(partial(ratios, _fixed(contender), job, charge), factor)[0]

    # The contenders take turns, so that a slow minute of the machine affects only one fit of each.
    rounds = [[measure(each, "ddp", 1) for each in contenders] for _ in range(FITS)]
    fitted = [Calibration(list(fits), []) for fits in zip(*rounds, strict=True)]
    return {
        each.label: replace(own, checks=measure(each, "fsdp", own.charge))
        for each, own in zip(contenders, fitted, strict=True)
    }


def _fixed(contender: Contender) -> Contender:
    # The plugin must do the same work at both speeds. NCCL's helper threads would spin in each
    # other's time on one core, and its proxy thread makes the same calls without them.
    fixed = {"GRADWIRE_NCCL_COMPRESS": "always"} if contender.plugin else NO_HELPER_THREADS
    return replace(contender, variables=contender.variables | fixed)
