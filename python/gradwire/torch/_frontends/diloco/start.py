"""The values from which a site measures its progress in a parameter that the script has written.

They take the place of the global weights in the outer gradient, so that no write is part of it,
and the sites' mean of them becomes the global weights. A hash does not tell what a parameter held
before a write, so the start is at first simply the written values, with the round's earlier steps
in them. That would keep all steps from the outer optimizer if a loop writes after each. So from the
second write on, the weights are copied after every step, and a write moves the start by itself.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import torch


class Start(NamedTuple):
    values: Any = None  #: None after a round, unless ``last`` is kept
    last: Any = None  #: the local weights after the last step, on their device
    is_written: bool = True  #: since the last round began

    def after_round_began(self, local: Any) -> Start:
        values = None if self.last is None else local.to(self.values, copy=True)
        return Start(values, self.last, is_written=False)

    def to(self, device: Any) -> Start:
        """A copy for local weights on that device."""
        place = "cpu" if self.last is None else device
        values, last = (None if t is None else t.to(place, copy=True) for t in self[:2])
        return self._replace(values=values, last=last)


def after_write(old: Start | None, local: Any, dtype: Any) -> Start:
    """dtype: of the global weights."""
    if old is None:
        return Start(local.to("cpu", dtype, copy=True))
    if old.last is None:
        return Start(local.to(dtype, copy=True), local.clone())
    values, last = old.values.to(local.device), old.last.to(local.device)
    # An element that is put back to its start, as by a mask or a clamp, has made no progress.
    is_moved = (local != last) & (local != values)
    moved = torch.where(is_moved, (values - last).add_(local), values)
    return old._replace(values=moved, last=last.copy_(local), is_written=True)
