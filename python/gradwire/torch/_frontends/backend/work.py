"""The handles that the backend returns for operations in flight."""

from __future__ import annotations

import concurrent.futures
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from gradwire.errors import TransportError
from gradwire.torch import _compat
from gradwire.torch._comm.threads import Thread


class CollectiveWork(dist.Work):  # type: ignore[misc]
    """An operation that the group's threads complete."""

    def __init__(
        self, done: concurrent.futures.Future[torch.Event | None], outputs: list[Any]
    ) -> None:
        """done: gives the event after which outputs on a device are valid."""
        super().__init__()
        self._done, self._outputs = done, outputs

    def wait(self, timeout: timedelta | None = None) -> bool:
        try:
            _follow(self._done.result(timeout.total_seconds() if timeout else None))
        except concurrent.futures.TimeoutError:
            raise TransportError(f"the collective did not finish within {timeout}") from None
        return True

    def is_completed(self) -> bool:
        return self._done.done()

    def exception(self) -> BaseException | None:
        return self._done.exception() if self._done.done() else None

    def is_success(self) -> bool:
        return self.exception() is None

    def result(self) -> list[Any]:
        self.wait()
        return self._outputs

    def get_future(self) -> Any:
        # C++ callers see an exception that a callback raises, but crash on one that is set.
        done, outputs = self._done, self._outputs
        devices = list({output.device for output in outputs if _compat.has_streams(output)})
        ready: torch.futures.Future[Any] = torch.futures.Future(devices=devices)

        def result(_: object) -> list[torch.Tensor]:
            _follow(done.result())
            return outputs

        def complete() -> None:
            for device in devices:  # on a new thread's device 0, PyTorch would open a context
                torch.accelerator.set_device_index(device.index)
            ready.set_result(None)

        future = ready.then(result)
        if done.done():
            complete()
        else:  # a callback may wait for a further collective, which needs the group's threads
            done.add_done_callback(lambda _: Thread("gradwire-callback", complete))
        return future


def _follow(event: torch.Event | None) -> None:
    if event is not None:
        torch.accelerator.current_stream(event.device).wait_event(event)


class ReceiveWork(dist.Work):  # type: ignore[misc]
    """A posted receive, which ``wait`` decodes. Gloo's own may be waited for only once."""

    def __init__(self, posted: Any, decode: Callable[[], object]) -> None:
        super().__init__()
        self._posted = posted
        self._decode: Callable[[], object] | None = decode
        self._error: Exception | None = None

    def wait(self, timeout: timedelta | None = None) -> bool:
        if self._decode is not None:
            try:
                if not self._posted.is_completed():
                    self._posted.wait(timeout or timedelta(0))
                self._decode()
            except Exception as error:
                self._error = error
            self._decode = None
        if self._error is not None:
            raise self._error
        return True

    def exception(self) -> BaseException | None:
        return self._error

    def is_success(self) -> bool:
        return self._error is None

    def is_completed(self) -> bool:
        return self._decode is None

    def _source_rank(self) -> int:
        return _compat.source_rank(self._posted)

    source_rank = _source_rank
