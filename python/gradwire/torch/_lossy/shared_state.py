"""Checks that ranks which code the same tensors have resumed alike.

They must have the same warm starts, momenta of means and network, or their weights drift apart.
Loading does not communicate, so a rank cannot know what the others have loaded, or whether they
have. The ranks therefore compare hashes at two points that they all reach:

- Before a job's first exchange, where a difference can still be repaired.
- At the end of a pass in which any rank reports a load. A difference then fails the step.
"""

from __future__ import annotations

from collections.abc import Callable

from gradwire import _core
from gradwire.errors import ArgumentError
from gradwire.torch._comm.nodes import Nodes
from gradwire.torch._lossy.facts import fingerprint
from gradwire.torch._lossy.tensors import Tensors

Maximum = Callable[[list[int]], list[int]]
_ABSENT = -(2**62)  # It is below every fingerprint.
_REMEDY = "load each rank's own state from one checkpoint"
REPAIRED = (
    "the ranks have loaded different warm starts or momenta, so these start anew to keep the "
    f"replicas identical. The residuals are unchanged. To avoid this, {_REMEDY}"
)


class SharedState:
    def __init__(self, state: _core.LossyState, tensors: Tensors, nodes: Nodes) -> None:
        self.is_unchecked = False  #: This rank has loaded a state since the last check.
        self._state = state
        self._tensors = tensors
        # Where a node's ranks divide the tensors, each is compared with its counterparts.
        self._position = nodes.position if tensors.local_group else 0
        self._positions = max(map(len, nodes.members))

    def repair(self, maximum: Maximum) -> bool:
        """Reset what differs, and tell whether anything did. This is a collective."""
        is_other_run, differing = self._compare(maximum)
        if is_other_run:  # The pass will fail with the cause.
            return False
        if self._position in differing:
            for name in self._names():
                self._state.reset_shared_state(name)
        return bool(differing)

    def check(self, maximum: Maximum) -> ArgumentError | None:
        """Return an error on all ranks if they have begun this pass with different states."""
        self.is_unchecked = any(self._compare(maximum))
        if not self.is_unchecked:
            return None
        return ArgumentError(
            "ranks that compress the same parameters have loaded different warm starts, momenta or "
            f"networks, so their weights would drift apart; {_REMEDY}, or rank 0's on all "
            "ranks"
        )

    def _compare(self, maximum: Maximum) -> tuple[bool, set[int]]:
        """Return whether steps or networks differ, and the positions at which tensors do."""
        state = self._state
        hashes = {name: state.hash_shared_state(name) for name in self._names()}
        own = fingerprint(repr([item for item in hashes.items() if item[1]]))
        numbers = fingerprint(str(state.step))
        numbers += [_ABSENT] * 2 if self._position else fingerprint(state.network.hex())
        for position in range(self._positions):
            numbers += own if position == self._position else [_ABSENT] * 2
        joined = maximum(numbers)
        pairs = zip(joined[::2], joined[1::2], strict=True)
        steps, networks, *tensors = (high + negated_low > 0 for high, negated_low in pairs)
        return steps or networks, {position for position, differs in enumerate(tensors) if differs}

    def _names(self) -> list[str]:
        return sorted(filter(self._tensors.codes, self._tensors.shapes()))
