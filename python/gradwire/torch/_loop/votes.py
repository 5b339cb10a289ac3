"""What ranks tell each other about a backward pass. They combine each number by its maximum."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from gradwire.torch._lossy.means import MethodVote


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
