"""Races in slow motion, which count only if the real cores have kept up."""

from collections.abc import Callable, Sequence

from bench.nccl.collectives.cluster import Step
from bench.nccl.collectives.race import Case, Entry, race

#: A run is valid if threads have waited for real cores for at most this share of their time.
MAX_LAG = 0.05


class ShortOfCoresError(RuntimeError):
    """The real cores could not keep up with the emulation."""


def lag(steps: list[Step]) -> float:
    return sum(step.lag_s for step in steps) / sum(step.cpu_s for step in steps)


def check_lag(label: str, steps: list[Step]) -> None:
    if lag(steps) > MAX_LAG:
        raise ShortOfCoresError(
            f"{label}: threads waited for real cores for {lag(steps):.0%} of their time, and "
            f"{MAX_LAG:.0%} are allowed; stop other programs or raise --factor"
        )


def checked_race(entries: Sequence[Entry], case: Case, verbose: bool = False) -> list[list[Step]]:
    (steps,) = race(entries, [case], verbose=verbose)
    for entry, own in zip(entries, steps, strict=True):
        check_lag(entry.contender.label, own)
    return steps


def slow_enough[Result](attempt: Callable[[int], Result], factor: int) -> Result:
    """Repeat a run that was short of real cores more slowly, and give up after three repeats."""
    for _ in range(3):
        try:
            return attempt(factor)
        except ShortOfCoresError as error:
            print(f"Refused at a factor of {factor}: {error}", flush=True)
            factor += factor // 2
    return attempt(factor)
