"""Time to a target score: steps from the study, multiplied by step times measured on a link."""

from __future__ import annotations

from dataclasses import dataclass

from bench.methods.results import Row
from bench.methods.train import TASKS
from testbed.links import Link

_ACCURACY_MARGIN, _LOSS_FACTOR = 1.0, 1.05  # on the final validation score of dense training


@dataclass
class Race:
    title: str
    step_s: dict[str, float]
    steps: dict[str, float]  #: like `seconds`, only of the specs that reach the target
    seconds: dict[str, float]


def race(task: str, rows: dict[str, Row], link: Link, step_s: dict[str, float]) -> Race:
    final = rows["dense"].curve()[-1][1]
    is_loss = TASKS[task].metric == "loss"
    target = final * _LOSS_FACTOR if is_loss else final - _ACCURACY_MARGIN
    goal = f"loss {target:.2f}" if is_loss else f"{target:.1f}% accuracy"
    result = Race(f"{TASKS[task].title} to {goal} at {link}", step_s, {}, {})
    for spec in step_s:
        for steps, score, sent in rows[spec].curve():
            if score <= target if is_loss else score >= target:
                # Steps are timed after the warm-up, whose further bytes cost their transfer time.
                warm_up_bytes = max(0, sent - steps * rows[spec].mean("steady_bytes"))
                result.steps[spec] = steps
                result.seconds[spec] = steps * step_s[spec] + warm_up_bytes * 8e-6 / link.megabits
                break
    return result
