"""A losslessly compressing process group for torchft. See docs/guide/integrations.md."""

from __future__ import annotations

import logging
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torchft.process_group import ProcessGroupWrapper

from gradwire.errors import ArgumentError, GradwireError, TransportError
from gradwire.integrations._unused import UnusedNotice
from gradwire.torch import _compat
from gradwire.torch._comm.peers import seconds_to_timeout
from gradwire.torch._frontends.backend.group import group_factory
from gradwire.torch._stats import Counters, Stats

__all__ = ["ProcessGroupGradwire"]

_logger = logging.getLogger("gradwire.torch")
_TIMEOUT = timedelta(seconds=60)


class ProcessGroupGradwire(ProcessGroupWrapper):  # type: ignore[misc]
    """Replaces ``torchft.ProcessGroupGloo`` in ``Manager(pg=...)``, with bit-identical results.

    spec, min_bytes, threads, connections: as for ``gradwire.torch.register_backend``. timeout: how
    long to wait for a replica that makes no progress, as a timedelta or in seconds. Raises
    ArgumentError.

    A lost replica raises nothing in ``configure`` or ``allreduce``, because torchft's DDP does not
    survive that. ``errored()`` reports it instead, and so the manager discards the step.
    """

    _pg: Any

    def __init__(
        self,
        spec: str = "lossless",
        *,
        timeout: timedelta | float = _TIMEOUT,
        min_bytes: int = 65536,
        threads: int | None = None,
        connections: int | None = None,
    ) -> None:
        super().__init__(timeout=seconds_to_timeout(timeout) or _TIMEOUT)
        self._create = group_factory(spec, min_bytes, threads, connections)
        self._counters = counters = Counters()
        self._error: Exception | None = None
        self._notice = UnusedNotice(
            f"the group has carried no float tensor of min_bytes={min_bytes} or more",
            lambda: (totals := counters.read()).original_bytes > 0 or not totals.plain_bytes,
        )
        self._notice.end_run_at_exit()  # The manager does not shut its group down.

    @property
    def parent(self) -> Any:
        """Every operation asks for it."""
        group = super().parent
        if group.compresses:
            self._notice.expect()
        return group

    def stats(self) -> Stats:
        """Return this rank's totals over all quorums."""
        group = self._pg
        totals: Stats = self._counters.read() if group is None else group.stats()
        return totals

    def errored(self) -> Exception | None:
        """Return the first failure since the last ``configure``."""
        return self._error

    def getBackendName(self) -> str:  # noqa: N802
        return "torchft-gradwire"

    def configure(self, *args: Any, **kwargs: Any) -> None:
        self.abort(errored=False)
        self._error = None
        try:
            super().configure(*args, **kwargs)
        except (GradwireError, RuntimeError) as error:
            self._report(error)
            if isinstance(error, ArgumentError):  # another quorum would not help
                raise

    def abort(self, errored: bool = True) -> None:
        group = self._pg
        if errored:
            self._report(TransportError("the process group was aborted"))
        super().abort(errored)
        if group is not None:
            group.shutdown()

    def shutdown(self) -> None:
        group, self._pg = self._pg, None
        if group is not None:
            group.shutdown()
        self._notice.end_run()

    def allreduce(self, tensors: list[Any], opts: Any) -> Any:
        if self._error is not None:
            return _ReportingWork(None, tensors, self._report)
        if not isinstance(opts, dist.AllreduceOptions):
            operation, opts = opts, dist.AllreduceOptions()
            opts.reduceOp = operation
        return _ReportingWork(self.parent.allreduce(tensors, opts), tensors, self._report)

    def _create_pg(self, store: Any, rank: int, world_size: int) -> Any:
        return self._create(
            store, rank, world_size, self._timeout, counters=self._counters, same_shapes=True
        )

    def _report(self, error: Exception) -> None:
        if self._error is None:
            self._error = error
            self._notice.note_use()  # A failed all-reduce counts no bytes.
            _logger.warning("this step will not be committed: %s", error)
            if (group := self._pg) is not None:
                group.abort()  # or peers would wait for the all-reduces that this rank now skips


class _ReportingWork(dist.Work):  # type: ignore[misc]
    """An all-reduce that reports its failure instead of raising it."""

    def __init__(self, work: Any, tensors: list[Any], report: Callable[[Exception], None]) -> None:
        """work: None for an all-reduce that was skipped."""
        super().__init__()
        self._work, self._tensors, self._report = work, tensors, report

    def wait(self, timeout: timedelta | None = None) -> bool:
        work = self._work
        return work is not None and self._finish(lambda: work.wait(timeout or timedelta(0)))

    def is_completed(self) -> bool:
        return self._work is None or bool(self._work.is_completed())

    def block_current_stream(self) -> None:
        self.wait()

    def get_future(self) -> Any:
        def finish(done: Any) -> list[Any]:
            self._finish(done.wait)
            return self._tensors

        if not self.is_completed():
            return self._work.get_future().then(finish)
        self.wait()
        devices = {tensor.device for tensor in self._tensors if _compat.has_streams(tensor)}
        future = torch.futures.Future(devices=list(devices))
        future.set_result(self._tensors)
        return future

    def _finish(self, wait: Callable[[], Any]) -> bool:
        try:
            wait()
        except (GradwireError, RuntimeError) as error:
            self._report(error)
            return False
        return True
