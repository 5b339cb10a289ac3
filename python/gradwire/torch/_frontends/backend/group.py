"""The process group: it compresses large float operations and passes the rest to Gloo."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from datetime import timedelta
from functools import partial
from typing import Any, NoReturn

import torch
import torch.distributed as dist

from gradwire.errors import ArgumentError, TransportError
from gradwire.torch import _compat
from gradwire.torch._comm.gloo import abort_gloo
from gradwire.torch._comm.network import PartialNetworkError, make_devices
from gradwire.torch._comm.rendezvous import NewGroup, decline
from gradwire.torch._comm.threads import Worker, interrupters
from gradwire.torch._config.options import Arguments, Options, check_arguments
from gradwire.torch._config.support import check_support
from gradwire.torch._frontends.backend.messages import Messages, is_float, receive_plain
from gradwire.torch._frontends.backend.operations import Finish, Operations
from gradwire.torch._frontends.backend.work import CollectiveWork
from gradwire.torch._layout import ALL_GATHER, ALL_REDUCE, REDUCE_SCATTER
from gradwire.torch._session.joining import join
from gradwire.torch._session.session import Session
from gradwire.torch._stats import Counters, Stats

#: The statistics take these for rings. Each has an operation, and the position of its input.
_RINGS = {
    "allreduce": (ALL_REDUCE, 0),
    "allreduce_coalesced": (ALL_REDUCE, 0),
    "reduce_scatter": (REDUCE_SCATTER, 1),
    "reduce_scatter_single": (REDUCE_SCATTER, 1),
    "reduce_scatter_single_coalesced": (REDUCE_SCATTER, 1),
    "allgather": (ALL_GATHER, 1),
    "allgather_coalesced": (ALL_GATHER, 1),
    "all_gather_single": (ALL_GATHER, 1),
    "all_gather_single_coalesced": (ALL_GATHER, 1),
}
#: Operations in which Gloo would read a device's memory from the host.
_HOST_ONLY = {"allreduce_coalesced", "allgather_coalesced", "all_gather_single_coalesced"}


def register_backend(
    spec: str = "lossless",
    *,
    min_bytes: int = 65536,
    threads: int | None = None,
    connections: int | None = None,
) -> None:
    """Make "gradwire" a backend for ``init_process_group`` and ``new_group``.

    Its groups compress collectives and messages of float tensors, with Gloo's results bit for
    bit. ``stats(group)`` counts their bytes. A later call applies to groups created after it.

    spec: "lossless", optionally with codec options. min_bytes: smaller tensors go through Gloo
    uncompressed. threads, connections: as for ``hook``. Raises ArgumentError.
    """
    create = group_factory(spec, min_bytes, threads, connections)

    def create_for(group: Any, _: object) -> CompressedGroup:
        place = group.store, group.group_rank, group.group_size, group.timeout
        return create(*place, job_ranks=group.global_ranks_in_group)

    devices = _compat.device_types()
    dist.Backend.register_backend("gradwire", create_for, extended_api=True, devices=devices)


def group_factory(
    spec: str, min_bytes: int, threads: int | None, connections: int | None
) -> Callable[..., CompressedGroup]:
    """Check the options and bind them to ``CompressedGroup``. Raises ArgumentError."""
    if not isinstance(min_bytes, int) or min_bytes < 1:
        raise ArgumentError(f"min_bytes must be a positive integer, got {min_bytes!r}")
    arguments = Arguments(spec, threads=threads, connections=connections)
    _check_spec(check_arguments(arguments))
    return partial(CompressedGroup, arguments=arguments, min_bytes=min_bytes)


def _check_spec(options: Options) -> None:
    if not options.is_disabled:
        check_support(options.spec, "backend")


def _operation(name: str, plan: Callable[..., Any] | None = None) -> Callable[..., Any]:
    """Make a method that tries ``plan`` and, if that returns None, calls Gloo's."""

    def method(self: CompressedGroup, *args: Any, **kwargs: Any) -> Any:
        # PyTorch passes an options object last; the overloads with fewer arguments stay Gloo's.
        has_options = args and type(args[-1]).__name__.endswith("Options")
        work = plan(self, *args) if plan and self.compresses and has_options else None
        if work is None:
            self.counters.add_plain(_size(args[:1]), 0.0)
            if self.compresses and name in _RINGS:
                operation, position = _RINGS[name]
                self._session.count_ring(operation, _size(args[position : position + 1]))
            is_staged = name in _HOST_ONLY and not all(t.is_cpu for t in _tensors(args))
            work = (self._through_host if is_staged else self._plain)(name, *args, **kwargs)
        return work

    return method


def _compressed(plan: Callable[..., Any]) -> Callable[..., Any]:
    return _operation(plan.__name__, plan)


class CompressedGroup(dist.ProcessGroup):  # type: ignore[misc]
    """Whether an operation is compressed depends only on what all its ranks have in common."""

    def __init__(
        self,
        store: Any,
        rank: int,
        size: int,
        timeout: timedelta,
        arguments: Arguments,
        min_bytes: int,
        *,
        counters: Counters | None = None,
        same_shapes: bool = False,
        job_ranks: Sequence[int] = (),
    ) -> None:
        """same_shapes: all ranks all-reduce equal shapes, so the codec may use rows and columns."""
        super().__init__(rank, size)  # type: ignore[call-arg, unused-ignore]
        self.compresses = size > 1 and not check_arguments(arguments).is_disabled
        self.counters, own = counters or Counters(), dist.PrefixStore("gloo", store)
        parent = NewGroup(store, rank, size, job_ranks)
        if self.compresses:
            arguments = arguments._replace(timeout=timeout.total_seconds())
            purpose = f", as a backend with min_bytes {min_bytes}"
            try:
                options, peers = join(
                    parent, arguments, purpose, _check_spec, scatters=True, is_optional=True
                )
            except PartialNetworkError:
                self.compresses = False
        else:
            decline(parent)
        if self.compresses:
            self._session = Session(options, peers, self.counters)
            self._session.set_error_hint("the outputs of this operation are not valid")
            self._session.set_job_step(None)
            codec = options.spec.compress_options(options.link.level)
            self._messages = Messages(codec, min_bytes, self.counters, peers.nodes)
            self._operations = Operations(self._session, peers, self._messages, same_shapes)
            devices = make_devices(peers.interface)
            self._gloo = _compat.gloo_backend(own, rank, size, timeout, devices, 2 * len(devices))
        else:
            self._gloo = dist.ProcessGroupGloo(own, rank, size, timeout)
        self._plain_group = dist.ProcessGroup(store, rank, size)
        for group in (self, self._plain_group):  # device meshes need a backend in this one too
            _compat.set_gloo_backend(group, self._gloo)
        self._passed_on = _compat.operation_count(self._gloo)
        self._streams: dict[torch.device, torch.Stream] = {}
        self._starter = Worker("gradwire-start", holds_exit=True)
        self._finisher = Worker("gradwire-finish", holds_exit=True)
        interrupters.add(self.abort)

    def stats(self) -> Stats:
        return self._session.stats() if self.compresses else self.counters.read()

    @property
    def bypassed(self) -> int:
        """Operations that PyTorch has handed to Gloo without calling a method of this class."""
        return _compat.operation_count(self._gloo) - self._passed_on

    def getBackendName(self) -> str:  # noqa: N802
        return "gradwire"

    def split_group(self, *args: Any, **kwargs: Any) -> NoReturn:
        """PyTorch's own would crash. Device meshes do not call it, as this group has no device."""
        raise ArgumentError('a "gradwire" group cannot be split; use new_group(ranks)')

    def shutdown(self) -> None:
        self._starter.close()
        self._finisher.close()
        if self.compresses:
            self._session.close()

    def abort(self) -> None:
        if self.compresses:
            self._session.abort(TransportError("the process group was aborted"))
        abort_gloo(self._gloo)

    # --- reductions -------------------------------------------------------------------------------

    @_compressed
    def allreduce(self, tensors: Any, options: Any) -> Any:
        return self._all_reduce(tensors, options) if len(tensors) == 1 else None

    def _all_reduce(self, tensors: Any, options: Any) -> Any:
        if not (_adds(options) and self._takes(tensors)):
            return None
        reduce = partial(self._operations.all_reduce, _data(tensors), _averages(options))
        return self._submit([reduce], tensors)

    @_compressed
    def reduce_scatter_single(self, output: Any, source: Any, options: Any) -> Any:
        return self._reduce_scatter([output], [source], options)

    def _reduce_scatter(self, outputs: Any, sources: Any, options: Any) -> Any:
        if not (_adds(options) and self._takes_shards(outputs, sources)):
            return None
        # Like Gloo, copy now: callers may free or reuse the input before they wait.
        copies = [t.clone(memory_format=torch.contiguous_format).view(-1) for t in _data(sources)]
        scatter = partial(self._operations.reduce_scatter, average=_averages(options))
        return self._submit(
            [partial(scatter, *p) for p in zip(outputs, copies, strict=True)], outputs, copies
        )

    allreduce_coalesced = _operation("allreduce_coalesced", _all_reduce)
    reduce_scatter_single_coalesced = _operation("reduce_scatter_single_coalesced", _reduce_scatter)
    # Gloo adds these two in other orders than the exchange.
    reduce = _operation("reduce")
    reduce_scatter = _operation("reduce_scatter")

    # --- moving values ----------------------------------------------------------------------------

    @_compressed
    def allgather(self, outputs: Any, sources: Any, _: Any) -> Any:
        if not self._takes_list(outputs, sources):
            return None
        gather = partial(self._operations.all_gather, outputs[0], sources[0].data)
        return self._submit([gather], outputs[0], sources)

    @_compressed
    def all_gather_single(self, output: Any, source: Any, options: Any) -> Any:
        return self._all_gather([output], [source], options)

    def _all_gather(self, outputs: Any, sources: Any, _: Any) -> Any:
        if not self._takes_shards(sources, outputs):
            return None
        pairs = zip(_data(outputs), _data(sources), strict=True)
        return self._submit(
            [partial(self._operations.all_gather, [o], s) for o, s in pairs], outputs, sources
        )

    @_compressed
    def broadcast(self, tensors: Any, options: Any) -> Any:
        if len(tensors) != 1 or not self._takes(tensors):
            return None
        broadcast = partial(self._operations.broadcast, tensors[0], options.rootRank)
        return self._submit([broadcast], tensors)

    @_compressed
    def gather(self, outputs: Any, sources: Any, options: Any) -> Any:
        if not (self._takes_list(outputs, sources) if outputs else self._takes(sources)):
            return None
        return self._transfer({options.rootRank: sources[0]}, _by_rank(*outputs))

    @_compressed
    def scatter(self, outputs: Any, sources: Any, options: Any) -> Any:
        if not (self._takes_list(sources, outputs) if sources else self._takes(outputs)):
            return None
        return self._transfer(_by_rank(*sources), {options.rootRank: outputs[0]})

    @_compressed
    def alltoall(self, outputs: Any, sources: Any, _: Any) -> Any:
        if not (_are_floats([*outputs, *sources]) and len(outputs) == len(sources) == self.size()):
            return None
        return self._transfer(_by_rank(sources), _by_rank(outputs))

    @_compressed
    def all_to_all_single(
        self, output: Any, source: Any, output_rows: list[int], source_rows: list[int], _: Any
    ) -> Any:
        def split(tensor: Any, rows: list[int]) -> dict[int, Any]:
            return _by_rank(tensor.data.split(rows or [len(tensor) // self.size()] * self.size()))

        counts = {len(output_rows), len(source_rows)}
        if not (_are_floats([output, source]) and counts <= {0, self.size()}):
            return None
        return self._transfer(split(source, source_rows), split(output, output_rows), [output])

    all_gather_single_coalesced = _operation("all_gather_single_coalesced", _all_gather)
    allgather_coalesced = _operation("allgather_coalesced")

    # The deprecated names, which libraries still call.
    _allgather_base = all_gather_single
    _reduce_scatter_base = reduce_scatter_single
    allgather_into_tensor_coalesced = all_gather_single_coalesced
    reduce_scatter_tensor_coalesced = reduce_scatter_single_coalesced
    alltoall_base = all_to_all_single

    def barrier(self, *args: Any, **kwargs: Any) -> Any:
        """Like Gloo's, it completes after this rank's earlier collectives."""
        work = self._plain("barrier", *args, **kwargs)
        return self._submit([lambda: work.wait], [])

    # Messages are posted at once: in a queue, two ranks that both receive first would deadlock.

    def send(self, tensors: Any, peer: int, tag: int) -> Any:
        return self._message(partial(Messages.send, peer=peer), "send", tensors, peer, tag)

    def recv(self, tensors: Any, peer: int, tag: int) -> Any:
        return self._message(Messages.receive, "recv", tensors, peer, tag)

    def recv_anysource(self, tensors: Any, tag: int) -> Any:
        return self._message(Messages.receive, "recv_anysource", tensors, tag)

    def _message(self, code: Callable[..., Any], name: str, tensors: Any, *address: int) -> Any:
        def post(buffers: list[torch.Tensor]) -> dist.Work:
            work: dist.Work = self._plain(name, buffers, *address)
            return work

        if self.compresses and len(tensors) == 1:
            return code(self._messages, tensors[0], post)
        if name == "send":
            self.counters.add_plain(_size(tensors), 0.0)
            return post([tensor.cpu() for tensor in tensors])
        return receive_plain(tensors[0], post) if len(tensors) == 1 else post(tensors)

    # --- dispatch ---------------------------------------------------------------------------------

    def _takes(self, tensors: Sequence[Any]) -> bool:
        return _are_floats(tensors) and any(map(self._messages.is_large, tensors))

    def _takes_shards(self, shards: Sequence[Any], wholes: Sequence[Any]) -> bool:
        """Sizes that do not fit are left to Gloo, which reports them."""
        fit = [t.numel() * self.size() for t in shards] == [t.numel() for t in wholes]
        return fit and self._takes([*shards, *wholes]) and all(t.numel() for t in shards)

    def _takes_list(self, lists: Any, singles: Any) -> bool:
        shapes = [[t.shape for t in tensors] for tensors in lists]
        return shapes == [[singles[0].shape] * self.size()] and self._takes([*lists[0], *singles])

    def _transfer(
        self, sources: dict[int, Any], outputs: dict[int, Any], result: Any = None
    ) -> Any:
        transfer = partial(self._operations.transfer, sources, outputs)
        return self._submit([transfer], result or outputs.values(), sources.values())

    def _through_host(self, name: str, *args: Any, **kwargs: Any) -> Any:
        """Pass an operation to Gloo with copies on the host; its first argument is the output."""
        hosts = [_on_host(argument) for argument in args]
        work, outputs = self._plain(name, *hosts, **kwargs), _tensors(args[0])

        def finish() -> None:
            work.wait()
            for output, host in zip(outputs, _tensors(hosts[0]), strict=True):
                output.data.copy_(host)

        return self._submit([lambda: finish], outputs)

    def _plain(self, name: str, *args: Any, **kwargs: Any) -> Any:
        before = _compat.operation_count(self._gloo)
        work = getattr(self._plain_group, name)(*args, **kwargs)
        self._passed_on += _compat.operation_count(self._gloo) - before
        return work

    def _submit(
        self,
        starts: Sequence[Callable[[], Finish]],
        outputs: Any,
        sources: Iterable[torch.Tensor] = (),
    ) -> CollectiveWork:
        """The threads run in inference mode, which may write to tensors of either mode."""
        stream = self._stream_for([*outputs, *sources])

        def start() -> list[Finish]:
            with torch.inference_mode(), _compat.on_stream(stream):
                return [start() for start in starts]

        def finish() -> torch.Event | None:
            try:
                with torch.inference_mode(), _compat.on_stream(stream):
                    for finish in started.result():
                        finish()
                    return None if stream is None else stream.record_event()
            except Exception:
                self.abort()  # peers may already be waiting in an uncompressed operation
                raise

        started = self._starter.submit(start)
        return CollectiveWork(self._finisher.submit(finish), list(outputs))

    def _stream_for(self, tensors: list[torch.Tensor]) -> torch.Stream | None:
        """The group's stream on the tensors' device, which now follows the caller's."""
        if not (tensors := list(filter(_compat.has_streams, tensors))):
            return None
        if (device := tensors[0].device) not in self._streams:
            self._streams[device] = torch.Stream(device)
        stream = self._streams[device]
        stream.wait_stream(torch.accelerator.current_stream(device))
        for tensor in tensors:
            tensor.record_stream(stream)
        return stream


def _adds(options: Any) -> bool:
    return bool(options.reduceOp == dist.ReduceOp.SUM) or _averages(options)


def _averages(options: Any) -> bool:
    return bool(options.reduceOp == dist.ReduceOp.AVG)


def _are_floats(tensors: Sequence[Any]) -> bool:
    return all(is_float(t) and t.dtype == tensors[0].dtype for t in tensors)


def _data(tensors: Sequence[Any]) -> list[Any]:
    """Aliases whose writes autograd does not see, as it does not see Gloo's."""
    return [tensor.data for tensor in tensors]


def _by_rank(tensors: Sequence[Any] = ()) -> dict[int, Any]:
    return dict(enumerate(tensors))


def _tensors(value: Any) -> list[Any]:
    if isinstance(value, list | tuple):
        return [tensor for part in value for tensor in _tensors(part)]
    return [value] if isinstance(value, torch.Tensor) else []


def _on_host(value: Any) -> Any:
    if isinstance(value, list | tuple):
        return list(map(_on_host, value))
    return value.detach().cpu() if isinstance(value, torch.Tensor) else value


def _size(value: Any) -> int:
    return sum(int(t.nbytes) for t in _tensors(value) if t.layout == torch.strided)
