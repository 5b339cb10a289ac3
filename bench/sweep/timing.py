"""CPU times of calls and of programs. The least of a few runs counts."""

from __future__ import annotations

import resource
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

_BATCH_SECONDS = 0.001
_BATCHES = 4
_ENOUGH_SECONDS = 0.15


def once(call: Callable[..., object], *arguments: Any, **keywords: Any) -> float:
    start = time.process_time()
    call(*arguments, **keywords)
    return time.process_time() - start


def of_batches(repeat: Callable[[int], object]) -> float:
    """Return the seconds of one operation. `repeat(n)` does it n times."""
    spent = least = once(repeat, 1)
    for _ in range(_BATCHES):
        if spent > _ENOUGH_SECONDS:
            break
        n = max(1, int(_BATCH_SECONDS / least))
        seconds = once(repeat, n)
        spent, least = spent + seconds, min(least, seconds / n)
    return least


def of_call(call: Callable[..., object], *arguments: Any, **keywords: Any) -> float:
    def repeat(n: int) -> None:
        for _ in range(n):
            call(*arguments, **keywords)

    return of_batches(repeat)


def of_program(*words: str | Path, runs: int = 1) -> float:
    """Return its user and system time, with that of its threads."""
    times = []
    for _ in range(runs):
        start = _seconds_of_children()
        done = subprocess.run(words, stdin=subprocess.DEVNULL, capture_output=True, text=True)
        if done.returncode != 0:
            raise RuntimeError(f"{' '.join(map(str, words))} has failed: {done.stderr}")
        times.append(_seconds_of_children() - start)
    return min(times)


def _seconds_of_children() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime
