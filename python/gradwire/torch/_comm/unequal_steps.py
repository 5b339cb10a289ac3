"""The error message for ranks that have resumed from different steps."""

from __future__ import annotations

from collections.abc import Callable

EARLIER = "Resume from an earlier checkpoint"
BY_SHARDING = (
    "If every rank holds the whole model and optimizer, as under DDP, load rank 0's checkpoint on "
    "all ranks. Otherwise resume from an earlier checkpoint"
)


def find(step: int, maximum: Callable[[list[int]], list[int]], remedy: str) -> str:
    """Return the message on all ranks, or "" if their steps are equal. This is a collective."""
    last, negated_first = maximum([step, -step])
    found = f"one is at step {-negated_first} and another at step {last}"
    return "" if last == -negated_first else explain(found, remedy)


def explain(found: str, remedy: str) -> str:
    return (
        f"the ranks did not load the same checkpoint, or saved it at different steps, as can "
        f"happen in a signal handler: {found}. {remedy}. In future, let the ranks agree on a step, "
        "and save after it"
    )
