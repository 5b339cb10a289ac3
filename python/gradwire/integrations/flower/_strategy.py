"""The strategy wrapper."""

from __future__ import annotations

import logging
from collections.abc import Iterable
from dataclasses import replace
from typing import Any

from flwr.serverapp.strategy import Strategy

from gradwire._environment import is_disabled
from gradwire.errors import ArgumentError
from gradwire.integrations.flower._grid import CompressingGrid
from gradwire.integrations.flower._privacy import check_strategy
from gradwire.integrations.flower._server import Server, Traffic
from gradwire.integrations.flower._updates import check_spec

_logger = logging.getLogger("flwr")  # the one whose output `flwr run --stream` shows
_TIMEOUT_S = 3600  # the default of Strategy.start


class GradwireStrategy(Strategy):  # type: ignore[misc]
    """Compress the arrays that a strategy exchanges with clients that use ``gradwire_mod``.

    strategy: any ``flwr.serverapp.strategy.Strategy``; it sees plain arrays.
    spec: how clients code their training replies: "lossless", or a lossy method that ``compress``
    takes, such as "qsgd". It applies to trained weights. Everything else is lossless, including
    small tensors, scales, optimizer state and replies that are updates.
    max_reply_elements: the most array elements in a reply. By default a reply may have as many as
    the message that it answers, and trained tensors must keep their shapes. A reply that is too
    large or damaged reaches ``strategy`` as an error reply.
    Raises ArgumentError, also for a lossy spec if the clients clip for differential privacy.
    """

    def __init__(
        self, strategy: Any, spec: str = "lossless", *, max_reply_elements: int | None = None
    ) -> None:
        if not isinstance(strategy, Strategy):
            raise ArgumentError(
                f"expected a strategy from flwr.serverapp.strategy, got {strategy!r}; the legacy "
                "flwr.server.strategy is not supported"
            )
        limit = max_reply_elements
        if limit is not None and (not isinstance(limit, int) or limit < 1):
            raise ArgumentError(f"max_reply_elements must be a positive integer, got {limit!r}")
        check_spec(spec)
        check_strategy(strategy, spec)
        self.strategy: Any = strategy
        self._spec, self._limit = spec, limit
        self._server = Server(spec, limit)
        self._grid: Any = None

    def stats(self) -> Traffic:
        """Return the totals of the current or last run."""
        return replace(self._server.traffic)

    def start(self, grid: Any, *args: Any, **kwargs: Any) -> Any:
        """Run the wrapped strategy's own ``start``, and log the traffic.

        Raises UnsupportedError if no client is left whose replies gradwire can carry.
        """
        # Flower's own loop gives up on a reply when its round ends.
        has_own_loop = getattr(self.strategy.start, "__func__", None) is not Strategy.start
        self._server = Server(self._spec, self._limit, keeps_late=has_own_loop)
        compressing = CompressingGrid(grid, self._server)
        result = self.strategy.start(compressing, *args, **kwargs)
        self._server.check_served()
        _logger.info("gradwire %s: %s", self._spec, self.stats())
        has_no_rounds = kwargs.get("num_rounds", args[1] if len(args) > 1 else None) == 0
        if not (compressing.was_called or has_no_rounds or is_disabled()):
            _logger.warning(
                "gradwire has compressed nothing in this run: %s.start has sent no message "
                "through the grid that it was given",
                type(self.strategy).__name__,
            )
        return result

    # These serve a loop other than `start`, such as that of an enclosing wrapper.

    def summary(self) -> None:
        _logger.info("\t├──> gradwire: %s", self._spec)
        self.strategy.summary()

    def configure_train(self, server_round: int, arrays: Any, config: Any, grid: Any) -> Any:
        return self._encode(self.strategy.configure_train(server_round, arrays, config, grid), grid)

    def configure_evaluate(self, server_round: int, arrays: Any, config: Any, grid: Any) -> Any:
        messages = self.strategy.configure_evaluate(server_round, arrays, config, grid)
        return self._encode(messages, grid)

    def aggregate_train(self, server_round: int, replies: Iterable[Any]) -> Any:
        return self.strategy.aggregate_train(server_round, self._decode(replies))

    def aggregate_evaluate(self, server_round: int, replies: Iterable[Any]) -> Any:
        return self.strategy.aggregate_evaluate(server_round, self._decode(replies))

    def _encode(self, messages: Iterable[Any], grid: Any) -> list[Any]:
        self._grid = grid
        return self._server.encode(messages)

    def _decode(self, replies: Iterable[Any]) -> list[Any]:
        self._server.requests.await_ids(self._server.requests.by_sent_id())
        return self._server.decode(
            replies, lambda repeats: self._grid.send_and_receive(repeats, timeout=_TIMEOUT_S)
        )
