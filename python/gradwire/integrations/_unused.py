"""Says at the end of a run that its gradients never reached gradwire."""

from __future__ import annotations

import logging
import os
from collections.abc import Callable

import torch.distributed as dist

from gradwire._environment import is_disabled
from gradwire.torch._comm import script_end

_logger = logging.getLogger("gradwire.torch")


class UnusedNotice:
    """It refers to no model, so it may outlive one. ``was_used`` can replace ``note_use``."""

    def __init__(self, cause: str, was_used: Callable[[], bool] = bool) -> None:
        self._cause, self._ask = cause, was_used
        self._is_expected = self._was_used = False
        self._process = os.getpid()  # A data loader's workers inherit the exit handlers.

    def expect(self) -> None:
        """The framework has done something that should have called gradwire."""
        self._is_expected = True

    def expect_on_rank_0(self) -> None:
        """The same, if that depends on the default group having peers."""
        if dist.is_initialized() and dist.get_world_size() > 1 and dist.get_rank() == 0:
            self.expect()

    def note_use(self) -> None:
        self._was_used = True

    def end_run(self) -> None:
        is_unused = self._is_expected and not (self._was_used or self._ask())
        self._is_expected = self._was_used = False
        if is_unused and not is_disabled():
            _logger.warning("gradwire has compressed nothing in this run: %s", self._cause)

    def end_run_at_exit(self) -> None:
        def end() -> None:
            if os.getpid() == self._process and not script_end.has_failed():
                self.end_run()

        script_end.before_exit_handlers(end)
