"""Gossip rounds on the private group."""

from __future__ import annotations

from typing import Any

from gradwire import _core
from gradwire.torch._comm.collectives import Collectives, Pending


class GossipCollectives(Collectives):
    """Adds rounds, which wait for neighbors only. A failure spreads as ranks disconnect."""

    consequence = "the ranks' gossip states no longer match; resume from a checkpoint"

    def round(self, gossip: _core.Gossip, values: Any) -> None:
        """Update a flat float32 CPU tensor in place."""
        self._where = f"gossip round {gossip.rounds + 1}"

        def begin(pending: Pending) -> None:
            exchange = gossip.round(values.numpy(), self.options.link.bytes_per_s)

            def done(error: Exception | None) -> None:
                if error is None:
                    self._count(exchange, values.nbytes, ["gossip"])
                    self._judge(exchange, pending.where)
                pending.end(error=error)

            self._engine.start(exchange, done)

        self.wait(self._submit(self._engine, begin))
