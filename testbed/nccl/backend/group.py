"""A process group that maps PyTorch's operations to NCCL's, much as ProcessGroupNCCL does."""

import contextlib
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from .communicator import Communicator, Transfer

NAME = "standin"
Tensors = list[Tensor]


class Work(dist.Work):  # type: ignore[misc]
    def __init__(self, result: Tensors, finish: Callable[[], None] = lambda: None) -> None:
        super().__init__()
        self._result, self._finish = result, finish

    def wait(self, timeout: timedelta | None = None) -> bool:
        self._finish()
        return True

    def get_future(self) -> torch.futures.Future[Tensors]:
        self._finish()
        future = torch.futures.Future()
        future.set_result(self._result)
        return future


class Group(dist.ProcessGroup):  # type: ignore[misc]
    """Collectives are synchronous. Sends and receives run as one group when one is waited for.

    Operations that are missing here raise an error, since there is no backend to fall back on.
    The time-out is left to whoever has launched the job.
    """

    #: Encloses each collective, given the group and the output. A benchmark may replace it.
    observer: Callable[..., Any] = staticmethod(lambda group, output: contextlib.nullcontext())

    def __init__(self, store: dist.Store, rank: int, size: int, timeout: timedelta) -> None:
        super().__init__(rank, size)
        self._register_backend(torch.device("cpu"), dist.ProcessGroup.BackendType.CUSTOM)
        self._store, self._name = store, ""
        self._communicator: Communicator | None = None
        self._pending: list[Transfer] = []

    def getBackendName(self) -> str:  # noqa: N802
        return NAME

    def getGroupName(self) -> str:  # noqa: N802
        return self._name

    def setGroupName(self, name: str) -> None:  # noqa: N802
        self._name = name

    def shutdown(self) -> None:
        self._flush()
        if self._communicator:
            self._communicator.destroy()
            self._communicator = None

    def allreduce(self, tensors: Tensors, opts: Any) -> Work:
        return self._run("all_reduce", tensors, tensors, opts)

    allreduce_coalesced = allreduce

    def reduce(self, tensors: Tensors, opts: Any) -> Work:
        return self._run("reduce", tensors, tensors, opts)

    def broadcast(self, tensors: Tensors, opts: Any) -> Work:
        return self._run("broadcast", tensors, tensors, opts)

    def barrier(self, opts: Any = None) -> Work:
        return self.allreduce([torch.zeros(1)], dist.AllreduceOptions())

    def all_gather_single(self, output: Tensor, source: Tensor, opts: Any = None) -> Work:
        return self._run("all_gather", [output], [source], opts)

    def all_gather_single_coalesced(self, outputs: Tensors, sources: Tensors, opts: Any) -> Work:
        return self._run("all_gather", outputs, sources, opts)

    def allgather(self, outputs: list[Tensors], sources: Tensors, opts: Any = None) -> Work:
        stacked = torch.stack(outputs[0]).detach()
        self.all_gather_single(stacked, sources[0])
        for output, part in zip(outputs[0], stacked, strict=True):
            output.data.copy_(part)
        return Work(outputs[0])

    def reduce_scatter_single(self, output: Tensor, source: Tensor, opts: Any) -> Work:
        return self._run("reduce_scatter", [output], [source], opts)

    def reduce_scatter_single_coalesced(self, outputs: Tensors, parts: Tensors, opts: Any) -> Work:
        return self._run("reduce_scatter", outputs, parts, opts)

    def alltoall(self, outputs: Tensors, sources: Tensors, opts: Any = None) -> Work:
        for peer, (output, source) in enumerate(zip(outputs, sources, strict=True)):
            if peer == self.rank():
                output.data.copy_(source.data)
            else:
                self._pending += [Transfer(True, peer, source), Transfer(False, peer, output)]
        self._flush()
        return Work(outputs)

    def all_to_all_single(
        self, output: Tensor, source: Tensor, out_rows: list[int], in_rows: list[int], opts: Any
    ) -> Work:
        outputs = output.split(out_rows or len(output) // self.size())
        self.alltoall(outputs, source.split(in_rows or len(source) // self.size()))
        return Work([output])

    def send(self, tensors: Tensors, peer: int, tag: int) -> Work:
        self._pending.append(Transfer(True, peer, tensors[0]))
        return Work(tensors, self._flush)

    def recv(self, tensors: Tensors, peer: int, tag: int) -> Work:
        self._pending.append(Transfer(False, peer, tensors[0]))
        return Work(tensors, self._flush)

    def _connect(self) -> Communicator:
        if not self._communicator:
            self._communicator = Communicator(self._store, self.rank(), self.size())
        return self._communicator

    def _flush(self) -> None:
        group, self._pending = self._pending, []
        if group:
            self._connect().transfer(group)

    def _run(self, kind: str, outputs: Tensors, sources: Tensors, opts: Any) -> Work:
        self._flush()
        op = opts.reduceOp.op.name if "reduce" in kind else None
        if op == "AVG":  # NCCL's kernels also scale each term before they add it.
            op, sources = "SUM", [s.detach().clone().mul_(1 / self.size()) for s in sources]
        communicator = self._connect()
        for output, source in zip(outputs, sources, strict=True):
            with Group.observer(self, output):
                communicator.collective(kind, source, output, op, getattr(opts, "rootRank", 0))
        return Work(outputs)
