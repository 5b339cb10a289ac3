"""What ranks tell each other about a backward pass. They combine each number by its maximum."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice
from typing import NamedTuple

from gradwire.torch._lossy.means import MethodVote

_FIXED_POINT = 2**60  # This scales a momentum, because the collective takes integers.
_UNKNOWN = -1  # It loses against every other rank's value.


class EndVote(NamedTuple):
    """The ranks cast it after the last bucket."""

    overflows: bool
    has_used_all: bool  #: No parameter was idle.
    loop: int  #: This fingerprint cancels with the next field if all ranks run the same loop.
    negated_loop: int
    core: list[int]  #: See ``Loop::vote``.
    method: MethodVote

    def numbers(self) -> list[int]:
        flags = [self.overflows, self.has_used_all, self.loop, self.negated_loop]
        return [*flags, len(self.core), *self.core, *self.method.numbers()]

    @classmethod
    def of(cls, joined: Sequence[int]) -> EndVote:
        overflows, has_used_all, loop, negated_loop, count, *rest = joined
        method = MethodVote.of(rest[count:])
        return cls(bool(overflows), bool(has_used_all), loop, negated_loop, rest[:count], method)


class JoinVote(NamedTuple):
    """Under DDP's ``join``, it shows the loop to the ranks that have run out of data."""

    may_overflow: bool
    accumulating: dict[str, bool]  #: See ``BackwardPass``.
    momentum: dict[int, tuple[float, bool]]  #: By number, a momentum and Nesterov's flag.

    def numbers(self, names: Sequence[str]) -> list[int]:
        numbers = [int(self.may_overflow)]
        for t, name in enumerate(names):
            momentum, is_nesterov = self.momentum.get(t, (_UNKNOWN, False))
            overflowed = self.accumulating.get(name, _UNKNOWN)
            numbers += [overflowed, int(momentum * _FIXED_POINT), is_nesterov]
        return numbers

    @classmethod
    def of(cls, joined: Sequence[int], names: Sequence[str]) -> JoinVote:
        numbers = iter(joined)
        vote = cls(bool(next(numbers)), {}, {})
        for t, name in enumerate(names):
            overflowed, momentum, is_nesterov = islice(numbers, 3)
            if overflowed >= 0:
                vote.accumulating[name] = bool(overflowed)
            if momentum >= 0:
                vote.momentum[t] = (momentum / _FIXED_POINT, bool(is_nesterov))
        return vote


#: A rank without data casts this, which leaves the decision to the others.
ABSTENTION = JoinVote(may_overflow=False, accumulating={}, momentum={})
