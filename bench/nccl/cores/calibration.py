"""Compare slow motion with real time, where both are possible: with one core per node.

Work takes longer after each sleep, because the caches are cold. A contender's charge is the share
of its CPU time that has to count, so that an emulated step takes as long as a real one.
"""

from dataclasses import dataclass, replace
from statistics import median

from bench.nccl.cores.cluster import Hardware
from bench.nccl.cores.race import Entry, race
from bench.nccl.cores.traffic import Traffic
from testbed.links import Link
from testbed.nccl.contender import NO_HELPER_THREADS, Contender

#: One core cannot fill this link, so the work alone determines the time.
LINK = Link(100_000, 0)


@dataclass(frozen=True)
class Calibration:
    charge: float
    #: With that charge, each emulated step of another job took this many times the real one.
    checks: list[float]


def calibrate(contender: Contender, traffic: Traffic, factor: int, steps: int) -> Calibration:
    """Fit the charge on DDP, and check it on FSDP."""
    # The plugin must do the same work at both speeds. NCCL's helper threads would spin in each
    # other's time on one core, and its proxy thread makes the same calls without them.
    fixed = {"GRADWIRE_NCCL_COMPRESS": "always"} if contender.plugin else NO_HELPER_THREADS
    contender = replace(contender, variables=contender.variables | fixed)

    def ratios(job: str, charge: float) -> list[float]:
        entries = [Entry(contender, Hardware(1, factor=each), charge) for each in (1, factor)]
        real, emulated = race(entries, LINK, replace(traffic, job=job), steps)
        # A real node's core also plays its GPU, so only the other threads' time is comparable.
        return [slow.seconds / fast.cpu_s for fast, slow in zip(real, emulated, strict=True)]

    charge = 1 / median(ratios("ddp", 1))
    return Calibration(charge, ratios("fsdp", charge))
