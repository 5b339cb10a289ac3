"""The state that a session shares with its routes."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from functools import partial

import torch
import torch.distributed as dist

from gradwire.torch._comm.nodes import Nodes
from gradwire.torch._config.options import Options
from gradwire.torch._layout import ALL_GATHER, ALL_REDUCE, Layout, is_exchanged
from gradwire.torch._loop.reducer import LossyReducer
from gradwire.torch._session.backlog import Backlog
from gradwire.torch._session.plain_means import PlainMeans
from gradwire.torch._session.transfer import Transfer
from gradwire.torch._session.tuner import Tuner
from gradwire.torch._session.user_group import UserGroup
from gradwire.torch._stats import Counters


class Context:
    def __init__(
        self,
        options: Options,
        group: dist.ProcessGroup,
        counters: Counters | None,
        nodes: Nodes | None,
    ) -> None:
        """If ``counters`` are shared with other sessions, their owner counts the steps."""
        self.options, self.group = options, UserGroup(group)
        self.rank, self.world = self.group.rank, self.group.world
        self.counters, self._counts_steps = counters or Counters(), counters is None
        #: This is None if the nodes are unknown, or if only the plugin knows what leaves them.
        self.counted_nodes = None if options.uses_plugin else nodes
        self.tuner = Tuner(options, self.rank, self.world)
        self.lossy: LossyReducer | None = None  #: the error-feedback state of a lossy spec
        self.plain_means = PlainMeans()
        self.backlog = Backlog()
        self.step = 0  #: of this session, for the headers of messages
        #: Returns the step that errors name, which continues after a checkpoint.
        self.job_step: Callable[[], int | None] = partial(_steps_of, self.counters)
        self.error_hint = "no gradient of this step is valid"  #: ends every error message
        #: Only a later measurement changes this, between steps and on all ranks alike.
        self.is_link_slow = options.link.is_slow
        self.relies_on_slow_link = False  #: Something is compressed only because of that.
        self._lock = threading.Lock()
        self._busy_until = 0.0

    def place(self, layout: Layout | None = None) -> str:
        """Name the current step, and a bucket in it, for an error message."""
        step = self.job_step()
        parts = [None if step is None else f"step {step}", layout.label if layout else None]
        return ", ".join(filter(None, parts))

    def count_step(self) -> None:
        self.step += 1
        if self._counts_steps:
            self.counters.add_step()

    def ring_bytes(self, operation: str, size: int) -> int:
        """Return this rank's share of what a plain collective sends out of its node.

        size: the bytes of the collective's input, which in an all-gather is one shard.
        """
        if self.counted_nodes is None:
            return 0
        whole = size * self.world if operation == ALL_GATHER else size
        return self.counted_nodes.ring_bytes(whole, 2 if operation == ALL_REDUCE else 1)

    def count_ring(self, operation: str, size: int, plain_size: int | None = None) -> None:
        """Count what an uncompressed collective sends to other nodes.

        size: see ``ring_bytes``. plain_size: the same in plain training, if that differs.
        """
        if sent := self.ring_bytes(operation, size):
            plain = sent if plain_size is None else self.ring_bytes(operation, plain_size)
            self.counters.add_between_nodes(sent, plain)
            self.tuner.note_bytes(sent, plain)

    def note_time(self, transfer: Transfer) -> float:
        """Tell the tuner, and return, for how long a transfer was the oldest one in flight."""
        with self._lock:
            began, self._busy_until = max(transfer.began, self._busy_until), time.monotonic()
            seconds = self._busy_until - began
            if not transfer.is_timed_on_device:
                self.tuner.note_bucket(transfer.began, seconds)
        return seconds

    def convert(self, layout: Layout, values: torch.Tensor) -> torch.Tensor:
        """Return the values in the dtype in which they travel, and show them to "auto"."""
        buffer = values.to(getattr(torch, layout.dtype))
        if self.tuner.wants_gradients and is_exchanged(buffer) and not layout.is_split:
            self.tuner.offer(layout, buffer, self.options.collective(layout, self.world))
        return buffer


def _steps_of(counters: Counters) -> int:
    return counters.steps
