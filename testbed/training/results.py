"""What the ranks of a job leave behind."""

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path

#: The plugin learns in these first steps what recurs.
WARM_UP = 2


@dataclass
class Result:
    """The lists have an entry for each step. The bytes are those of the rank's whole host."""

    losses: list[float | None] = field(default_factory=list)
    seconds: list[float] = field(default_factory=list)
    sent_bytes: list[int] = field(default_factory=list)
    weights_digest: str = ""
    resident_bytes: int = 0
    #: A job that evaluates its model gives the step and the loss of each evaluation.
    held_out_losses: list[tuple[int, float]] = field(default_factory=list)

    def save(self, folder: Path, job: str, rank: int) -> None:
        (folder / f"{job}.{rank}.json").write_text(json.dumps(asdict(self), allow_nan=False))

    @property
    def bytes_per_step(self) -> float:
        return sum(self.sent_bytes[WARM_UP:]) / len(self.sent_bytes[WARM_UP:])


def load(folder: Path, job: str, ranks: int) -> list[Result]:
    return [Result(**json.loads((folder / f"{job}.{i}.json").read_text())) for i in range(ranks)]


def outcome(results: Sequence[Result]) -> list[tuple[list[float | None], str]]:
    """Return what no transport may change."""
    return [(result.losses, result.weights_digest) for result in results]
