"""Tells when and how the script has ended, for which Python has no public interface."""

from __future__ import annotations

import atexit
import contextlib
import os
import sys
import threading
import traceback
from collections.abc import Callable

_failed_process: int | None = None  # A forked child must not inherit a failure.


def note_failure() -> None:
    global _failed_process
    _failed_process = os.getpid()


def has_failed() -> bool:
    """Tell whether the script has ended with an exception, or its exit has been interrupted."""
    return _failed_process == os.getpid() or _has_script_raised()


def before_exit_handlers(function: Callable[[], None]) -> None:
    """Call a function as the main thread ends.

    That includes a process that multiprocessing has forked, which runs no inherited exit handlers.
    """

    def run() -> None:
        if _has_target_raised():
            note_failure()
        function()

    with contextlib.suppress(AttributeError, RuntimeError):
        threading._register_atexit(run)  # type: ignore[attr-defined]


def after_exit_handlers(function: Callable[[], None]) -> None:
    """Call a function after all exit handlers, even older ones, while threads can still run."""
    atexit.register(_LastHandler(function))


class _LastHandler:
    """``atexit`` frees its handlers once it has called them all, and before the shutdown."""

    def __init__(self, function: Callable[[], None]) -> None:
        self._function = function
        # A handler that another one has registered is freed without a call. So are the handlers
        # that a child of multiprocessing inherits, but that child has only just begun.
        self._is_due = not threading.main_thread().is_alive()

    def __call__(self) -> None:
        self._is_due = True

    def __del__(self) -> None:
        if self._is_due:
            self._function()


def _has_script_raised() -> bool:
    """Prompts, notebooks and pytest also set ``sys.last_value``, for errors that they survive."""
    trace = getattr(getattr(sys, "last_value", None), "__traceback__", None)
    if trace is None or (frame := trace.tb_frame).f_back is not None:
        return False
    is_prompt = hasattr(sys, "ps1") and frame.f_code.co_filename.startswith("<stdin")
    return frame.f_globals.get("__name__") in ("__main__", "runpy") and not is_prompt


def _has_target_raised() -> bool:
    """multiprocessing catches the exception of a child's target, and keeps only the status 1."""
    return any(
        frame.f_globals.get("__name__") == "multiprocessing.process"
        and frame.f_locals.get("exitcode") == 1
        for frame, _ in traceback.walk_stack(sys._getframe())
    )
