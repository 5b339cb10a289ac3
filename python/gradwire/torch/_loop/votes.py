"""What ranks tell each other about a backward pass. They combine each number by its maximum."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice
from typing import NamedTuple

import numpy as np

from gradwire.torch._loop.passes import Findings
from gradwire.torch._lossy.means import MethodVote

_FIXED_POINT = 2**60  # This scales a momentum, because the collective takes integers.
_UNKNOWN = -1  # It loses against every other rank's value.


class EndVote(NamedTuple):
    """The ranks cast it after the last bucket."""

    overflows: bool
    has_used_all: bool  #: No parameter was idle.
    loop: int  #: This fingerprint cancels with the next field if all ranks run the same loop.
    negated_loop: int
    findings: Findings
    norms: list[float]  #: These belong to the means of the parameters that have state.
    method: MethodVote

    def numbers(self) -> list[int]:
        flags = [self.overflows, self.has_used_all, self.loop, self.negated_loop]
        # Positive floats have the order of their bits.
        norms = np.array(self.norms, np.float64).view(np.int64).tolist()
        return [*flags, *self.findings, *norms, *self.method.numbers()]

    @classmethod
    def of(cls, joined: Sequence[int], norm_count: int) -> EndVote:
        numbers = iter(joined)
        overflows, has_used_all, loop, negated_loop = islice(numbers, 4)
        findings = Findings(*islice(numbers, len(Findings._fields)))
        norms = np.fromiter(islice(numbers, norm_count), np.int64).view(np.float64).tolist()
        method = MethodVote.of(list(numbers))
        return cls(bool(overflows), bool(has_used_all), loop, negated_loop, findings, norms, method)


class JoinVote(NamedTuple):
    """Under DDP's ``join``, it shows the loop to the ranks that have run out of data."""

    may_overflow: bool
    accumulating: dict[str, bool]  #: See ``BackwardPass``.
    momentum: dict[str, tuple[float, bool]]  #: Each pair is a momentum and Nesterov's flag.

    def numbers(self, names: Sequence[str]) -> list[int]:
        numbers = [int(self.may_overflow)]
        for name in names:
            momentum, is_nesterov = self.momentum.get(name, (_UNKNOWN, False))
            overflowed = self.accumulating.get(name, _UNKNOWN)
            numbers += [overflowed, int(momentum * _FIXED_POINT), is_nesterov]
        return numbers

    @classmethod
    def of(cls, joined: Sequence[int], names: Sequence[str]) -> JoinVote:
        numbers = iter(joined)
        vote = cls(bool(next(numbers)), {}, {})
        for name in names:
            overflowed, momentum, is_nesterov = islice(numbers, 3)
            if overflowed >= 0:
                vote.accumulating[name] = bool(overflowed)
            if momentum >= 0:
                vote.momentum[name] = (momentum / _FIXED_POINT, bool(is_nesterov))
        return vote


#: A rank without data casts this, which leaves the decision to the others.
ABSTENTION = JoinVote(may_overflow=False, accumulating={}, momentum={})
