"""Exact reduce-scatters, all-gathers and all-reduces over one group, several in flight at once.

In: tensors, what lies in them. Out: the tensors' results, or an error on every rank.
Assumes: all ranks make the same calls in the same order, from one thread at a time.

A failure is final: the rank publishes its cause and closes its connections. ``settle`` is a
barrier, so no rank passes it unless all have decoded everything.
"""

from __future__ import annotations

import threading
import time
import weakref
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple, TypeVar

import torch

from gradwire import _core
from gradwire.dtypes import parse_dtype
from gradwire.errors import GradwireError
from gradwire.torch._comm.engine import Engine
from gradwire.torch._comm.failures import POLL_S, Failures
from gradwire.torch._comm.layout import BucketTensor
from gradwire.torch._comm.link import Window
from gradwire.torch._comm.nodes import Nodes
from gradwire.torch._comm.peers import Peers
from gradwire.torch._config.options import Options
from gradwire.torch._config.spec import parse_spec
from gradwire.torch._ddp.tuner import Tuner
from gradwire.torch._stats import Counters

EXCHANGED = {torch.float32, torch.float64, torch.bfloat16, torch.float16}
REDUCE_SCATTER, ALL_GATHER, ALL_REDUCE = "reduce_scatter", "all_gather", "all_reduce"

_CONTROL = Window(2**16, 2**16)

Tensors = tuple[BucketTensor, ...]
Result = TypeVar("Result")


class Operation(NamedTuple):
    """What an exchange depends on beside values; the same on all ranks."""

    way: str
    dtype: Any
    tensors: Tensors  #: of one shard, except in an all-reduce
    owner: int = 0  #: the module or bucket; each has its own coding plans and last gather
    sends_deltas: bool = False  #: for which every rank keeps a copy of the last gather

    def lines(self) -> list[str]:
        dtype = str(self.dtype).removeprefix("torch.")
        series = f", series {self.owner}" if self.sends_deltas else ""
        head = f"{self.way} of {len(self.tensors)} tensors in {dtype}{series}"
        return [head, *(tensor.line(k) for k, tensor in enumerate(self.tensors))]


class Pending:
    """Work on the communication thread; ``Collectives.wait`` gives its result."""

    def __init__(self, where: str) -> None:
        self.where = where
        self.ended = threading.Event()
        self.result: Any = None
        self.error: Exception | None = None

    def end(self, result: Any = None, error: Exception | None = None) -> None:
        self.result, self.error = result, error
        self.ended.set()


class Collectives:
    """The exchanges of one group of ranks.

    ``error`` is the failure after which every call raises, or None. ``consequence`` is said behind
    it: what has become of parameters and gradients.
    """

    consequence = "parameters and gradients of this step are not valid"

    def __init__(self, options: Options, peers: Peers, counters: Counters) -> None:
        self.options = options
        self._failures = Failures(peers)
        self._peers = peers
        self._counters = counters
        self.tuner = Tuner(options, peers.rank, peers.world)
        self._engine = Engine(peers, options.link.window(), options.threads)
        # Ranks must be able to agree while they have started different numbers of exchanges.
        self._control = Engine(peers, _CONTROL, tag=1)
        for engine in (self._engine, self._control):
            weakref.finalize(self, engine.close)
        self._buckets: dict[tuple[Operation, int], _core.ExchangeBucket] = {}
        self.is_coded = True  #: False sends all values stored; set it before the first exchange
        self._calls = 0
        self._is_settled = True
        self._where = "before the first exchange"

    @property
    def error(self) -> GradwireError | None:
        return self._failures.error if self._failures.is_final else None

    @property
    def world(self) -> int:
        return self._peers.world

    @property
    def nodes(self) -> Nodes:
        return self._peers.nodes

    def reduce_scatter(
        self, output: Any, source: Any, tensors: Tensors, average: bool, owner: int = 0
    ) -> None:
        """Add the ranks' sources; each rank gets the shard that is its own.

        source: one shard for each rank, rank 0's first; this rank's is overwritten. tensors: of a
        shard. average: divide by the number of ranks.
        """
        operation = Operation(REDUCE_SCATTER, source.dtype, tensors, owner)
        host = _host_buffer(source).copy_(source)
        self.wait(self.start(operation, lambda: host))
        output.copy_(self.averaged(host.view(self.world, -1)[self._peers.rank], average))

    def all_gather(
        self, output: Any, source: Any, tensors: Tensors, owner: int, sends_deltas: bool
    ) -> Callable[[], None]:
        """Start an all-gather and return the function that waits; source may be part of output."""
        host = _host_buffer(output)
        own = host.view(self.world, -1)[self._peers.rank]
        if own.data_ptr() != source.data_ptr():
            own.copy_(source)
        operation = Operation(ALL_GATHER, output.dtype, tensors, owner, sends_deltas)
        pending = self.start(operation, lambda: host)

        def finish() -> None:
            self.wait(pending)
            if host is not output:
                output.copy_(host)

        return finish

    def all_reduce(self, tensor: Any, tensors: Tensors, average: bool, owner: int = 0) -> None:
        """Add the ranks' tensors, in place; average: divide by the number of ranks."""
        host = _host_buffer(tensor).copy_(tensor)
        self.wait(self.start(Operation(ALL_REDUCE, tensor.dtype, tensors, owner), lambda: host))
        tensor.copy_(self.averaged(host, average))

    def start(
        self,
        operation: Operation,
        data: Callable[[], Any],
        keep: Callable[[Any], Any] = lambda _: None,
    ) -> Pending:
        """Begin an exchange; only the first of an operation waits for the other ranks.

        data: gives the flat tensor, once the window has room. keep: makes the result of it after
        the exchange. Both run on the communication thread.
        """
        self._calls += 1
        number = self._calls % 2**32
        self._where = f"{operation.way} {self._calls}"
        bucket = self.guarded(partial(self._bucket, operation))

        def begin(pending: Pending) -> None:
            tensor, way = data().detach(), operation.way
            bits = tensor.view(torch.uint8).numpy()
            route = self.options.way(self.world) if way == ALL_REDUCE else way
            exchange = getattr(bucket, route)(bits, number)

            def done(broken: Exception | None) -> None:
                if broken is not None:
                    return pending.end(error=broken)
                self._count(exchange, bits.size, self.options.labels(), way)
                self._judge(exchange, pending.where)
                pending.end(keep(tensor))

            self._engine.start(exchange, done)

        return self._submit(self._engine, begin)

    def wait(self, pending: Pending) -> Any:
        """Return the result of an exchange; other ranks may still fail in it until ``settle``."""
        self._is_settled = False
        self._where = pending.where
        return self.guarded(partial(self._result, pending))

    def maximum(self, numbers: Sequence[int]) -> list[int]:
        """Return the elementwise maximum over all ranks, which settles what was waited for."""
        pending = self._submit(self._control, lambda p: p.end(self._control.maximum(numbers)))
        joined: list[int] = self.wait(pending)
        self._is_settled = True
        return joined

    def call(self, where: str, function: Callable[[Peers], Result]) -> Result:
        """Make plain collectives, or what else a rank does while the others count on it.

        where: said in front of an error. What the function raises on one rank ends the exchanges of
        all ranks.
        """
        self.settle()
        self._where = where
        result = self.guarded(lambda: function(self._peers))
        self._peers.take_wait_s()
        return result

    def settle(self) -> None:
        """Raise unless all ranks have finished the exchanges that were waited for."""
        if not self._is_settled:
            self.maximum([0])
        if self.error is not None:
            raise self._failures.exception(self.consequence)

    def abort(self, error: BaseException) -> None:
        """Publish a failure from elsewhere and disconnect, so that no peer waits for this rank."""
        self._failures.abort(error, self._where)

    def close(self) -> None:
        """Release threads, buffers and connections. Later calls raise."""
        self._failures.close("the exchange")
        self._engine.close()
        self._control.close()
        self._peers.close()
        self._buckets.clear()

    def forget_buckets(self) -> None:
        """Drop what is kept per operation; all ranks call it, with no exchange in flight."""
        self._buckets.clear()

    def end_step(self) -> None:
        """Let "auto" decide, and drop the buckets of the plans that have lost."""
        numbers = self.tuner.numbers()
        if self.tuner.end_step(numbers and self.maximum(numbers), has_failed=False):
            kept = (0, self.tuner.plan_id)
            self._buckets = {key: bucket for key, bucket in self._buckets.items() if key[1] in kept}

    def _count(
        self, exchange: _core.Exchange, size: int, labels: list[str], way: str = ALL_REDUCE
    ) -> None:
        """size: bytes of the whole tensor."""
        ring_bytes = self.nodes.ring_bytes(size, 2 if way == ALL_REDUCE else 1)
        waited_s = self._engine.take_wait_s()
        self._counters.add_exchange(exchange.stats(), ring_bytes, waited_s, labels, way)

    def _submit(self, engine: Engine, work: Callable[[Pending], None]) -> Pending:
        pending = Pending(self._where)

        def job() -> None:
            try:
                work(pending)
            except Exception as error:
                engine.stop(error)  # a later exchange would take this one's place
                pending.end(error=error)

        if self.error is None:
            engine.submit(job)
        return pending

    def _result(self, pending: Pending) -> Any:
        began = time.monotonic()
        while not pending.ended.wait(POLL_S):
            self._failures.check_progress(began)
        if pending.error is not None:
            raise pending.error
        return pending.result

    def _bucket(self, operation: Operation) -> _core.ExchangeBucket:
        """The bucket of an operation; one that is new is compared over all ranks first."""
        options, spec = self.options, self.tuner.spec
        # Deltas keep one copy of the last gather, whatever plan is tried.
        key = (operation, 0 if operation.sends_deltas else self.tuner.plan_id)
        if key not in self._buckets:
            self._peers.agree(operation.lines(), f"{self._where}: the ranks' models differ")
            dtype = parse_dtype(operation.dtype)
            coding = self.tuner.coding((operation.way, operation.owner), operation.tensors)
            codecs = [spec.compress_options(options.link.level), *coding.groups]
            if not self.is_coded:
                codecs = [parse_spec("lossless(coder=stored)").compress_options()] * len(codecs)
            self._buckets[key] = _core.ExchangeBucket(
                len(self._buckets),
                dtype,
                coding.tensors,
                self._peers.rank,
                self.world,
                codecs[0],
                options.sum_order,
                False,  # sums travel
                options.piece_of(dtype, self.nodes),
                operation.way != ALL_REDUCE,
                codecs[1:],
                operation.sends_deltas,
                coding.partitions,
                self.nodes.numbers,
            )
        return self._buckets[key]

    def averaged(self, total: Any, average: bool) -> Any:
        """As Gloo's AVG, which divides the sum; in rank order as ``reference_mean`` says."""
        if not average:
            return total
        if self.options.order == "gloo":
            return total.div_(self.world)
        return total.mul_(1.0 / self.world)

    # --- failures ---------------------------------------------------------------------------------

    def _judge(self, exchange: _core.Exchange, where: str) -> None:
        self._failures.check(exchange, f"{where}: ")
        if self._failures.error is not None:
            self._failures.await_cause(where)
            raise self._failures.error

    def guarded(self, call: Callable[[], Result]) -> Result:
        """Make a call; what it raises is this group's failure for good."""
        if self.error is None:
            try:
                return call()
            except Exception as error:
                self._failures.abort(error, self._where)
        raise self._failures.exception(self.consequence)


def _host_buffer(tensor: Any) -> Any:
    """Host memory to stage a device tensor in; for a CPU tensor itself, so that copies are no-ops.

    Copies block on the current stream, which orders them with FSDP's work on the same buffers.
    """
    if tensor.is_cpu:
        return tensor
    return torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu", pin_memory=tensor.is_cuda)
