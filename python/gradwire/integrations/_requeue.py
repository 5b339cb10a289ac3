"""Lightning's handler of Slurm's signal, which saves a checkpoint and requeues the job."""

from __future__ import annotations

from typing import Any

_HANDLER = "_slurm_sigusr_handler_fn"


class Requeue:
    """Tells whether the handler is running, and keeps it out of a step.

    A step lasts from the first backward pass of a batch to that batch's end. During it, the
    residuals are changing or ahead of the weights. The handler thus waits for no peer that it would
    not wait for anyway: without a Python hook, it cannot run before ``backward()`` has returned.
    """

    def __init__(self) -> None:
        self.is_saving = False
        self.is_in_step = False
        self._connector: Any = None
        self._handler: Any = None
        self._postponed: tuple[Any, ...] | None = None

    def follow(self, trainer: Any) -> None:
        """Call it before the trainer installs its handlers. No callback learns of the signal."""
        self.release()
        self.is_in_step = False
        connector = getattr(trainer, "_signal_connector", None)
        if hasattr(connector, _HANDLER):
            self._connector, self._handler = connector, getattr(connector, _HANDLER)
            setattr(connector, _HANDLER, self._handle)

    def release(self) -> None:
        if self._connector is not None:
            setattr(self._connector, _HANDLER, self._handler)
        self._connector = self._postponed = None

    def end_step(self) -> None:
        self.is_in_step = False
        arguments, self._postponed = self._postponed, None
        if arguments is not None:
            self._handle(*arguments)

    def _handle(self, *arguments: Any) -> None:
        if self.is_in_step:
            self._postponed = arguments
            return
        was_saving, self.is_saving = self.is_saving, True
        try:
            self._handler(*arguments)
        finally:
            self.is_saving = was_saving
