"""``Session``: compressed collectives over one group of ranks, several in flight at once."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import torch
import torch.distributed as dist

from gradwire import _core
from gradwire.errors import ArgumentError, GradwireError
from gradwire.torch import _compat
from gradwire.torch._comm.peers import Peers, collective_errors
from gradwire.torch._config.names import Names
from gradwire.torch._config.options import Options
from gradwire.torch._config.spec import parse_spec
from gradwire.torch._layout import Layout, is_exchanged
from gradwire.torch._loop.backward import mark_overflow
from gradwire.torch._loop.reducer import LossyReducer
from gradwire.torch._lossy.tensors import CODED, Shapes
from gradwire.torch._session.agreements import Agreements
from gradwire.torch._session.backlog import Backlog
from gradwire.torch._session.checkpoint import from_slots, is_from_dcp
from gradwire.torch._session.context import Context
from gradwire.torch._session.feedback import Feedback
from gradwire.torch._session.no_gain import NoGainNotice
from gradwire.torch._session.routes.blockwise import BlockwiseRoute
from gradwire.torch._session.routes.device import choice
from gradwire.torch._session.routes.device.route import DeviceRoute
from gradwire.torch._session.routes.device.sparse import SparseRoute
from gradwire.torch._session.routes.host import HostRoute
from gradwire.torch._session.routes.node_shares import NodeSharesRoute
from gradwire.torch._session.routes.plain import PlainRoute
from gradwire.torch._session.state_dict import saved_stats
from gradwire.torch._session.step import Step
from gradwire.torch._session.supervisor import Result, Supervisor
from gradwire.torch._session.transfer import (
    Average,
    Operands,
    Outcome,
    Pending,
    Route,
    Shards,
    Source,
    StepEnd,
    Transfer,
)
from gradwire.torch._session.tuner import Tuner
from gradwire.torch._session.unsupervised import Unsupervised
from gradwire.torch._session.user_group import UserGroup, as_bytes
from gradwire.torch._stats import Counters, Stats

Done = Callable[[Pending], None]


class _Connected:
    """The parts of a session that need gradwire's own connections."""

    def __init__(
        self, context: Context, peers: Peers, *, recovers: bool, uses_device: bool
    ) -> None:
        self.peers = peers
        self.supervisor = Supervisor(context, peers, recovers=recovers)
        self.agreements = Agreements(context, self.supervisor)
        self.step = Step(context, self.supervisor)
        self.host = HostRoute(context, self.supervisor, self.agreements, self.step)
        self.shares: NodeSharesRoute | None = None
        self.device: DeviceRoute | None = None
        self.why_not_device = "only DDP and FSDP2 code on the device"
        if uses_device and peers.nodes.is_even and not peers.nodes.is_flat:
            self.shares = NodeSharesRoute(context, self.supervisor, self.host)

    def connect_node(self, device: torch.device | None) -> None:
        """Make the node's device group before activations fill the device, if that is known."""
        if self.peers.all_true(device is not None) and device is not None and self.shares:
            with collective_errors():
                self.shares.node.connect(device)

    def open_device(self, context: Context, device: torch.device | None) -> None:
        """Add the lossless route on the device if all ranks can take it."""
        reason = choice.why_not_lossless(context.options, self.peers)
        if isinstance(gpu := reason or choice.open_gpu(self.peers, device), str):
            self.why_not_device = gpu
            return
        route = self._add_device_route(DeviceRoute, context, gpu, device)
        if context.options.spec.is_auto:
            own = torch.tensor([gpu.coding_s(route.lane.stream.cuda_stream)], device="cpu")
            slowest = float(self.peers.all_gather(own).max())
            context.tuner = Tuner(
                context.options, context.rank, context.world, device_coding_s=slowest
            )

    def open_sparse(
        self, context: Context, feedback: Feedback, device: torch.device | None
    ) -> None:
        """Move the lossy state to the device, if all ranks can and have the memory."""
        assert context.lossy is not None
        means, is_asked_for = context.lossy.means, context.options.state == "device"
        reason = choice.why_not_sparse(context.options, self.peers, means)
        if isinstance(gpu := reason or choice.open_gpu(self.peers, device), str):
            self.why_not_device = gpu
            return
        assert device is not None
        feedback.place_state("device")
        if not is_asked_for and (reason := choice.why_too_large(self.peers, means, device)):
            self.why_not_device = reason
            feedback.place_state(None)
            return
        self._add_device_route(SparseRoute, context, gpu, device)

    def _add_device_route(
        self, kind: type[DeviceRoute], context: Context, gpu: _core.Gpu, device: torch.device | None
    ) -> DeviceRoute:
        assert device is not None
        node, self.why_not_device = self.shares.node if self.shares else None, ""
        self.device = kind(context, self.supervisor, self.agreements, self.step, node, gpu, device)
        self.device.connect()
        return self.device


class Session:
    """All ranks make the same calls in the same order, and one thread at a time starts transfers.

    ``start`` sends each transfer along the first of the ``routes`` that takes it. A step consists
    of transfers and ``end_step``, which commits error feedback only if all ranks have succeeded.
    """

    def __init__(
        self,
        options: Options,
        group: Peers | dist.ProcessGroup,
        counters: Counters | None = None,
        *,
        recovers: bool = False,
        is_private: bool = False,
        uses_device: bool = False,
        device: torch.device | None = None,
        may_code_on_device: bool = False,
    ) -> None:
        """Given only a process group, the session has its errors and time-outs, and no threads.

        counters: shared with other sessions, in which case their owner counts the steps.
        recovers: a damaged exchange fails its step only, after which ``reset`` continues.
        is_private: uncompressed transfers stay off the user's process group too.
        uses_device: the group is a device backend, which may sum inside the nodes.
        device: the model's, if it is known and ``uses_device`` is set.
        may_code_on_device: all ranks wait for a transfer at the same point, unless it is deferred.
        """
        peers, parent = (group, group.parent) if isinstance(group, Peers) else (None, group)
        nodes = None if peers is None else peers.nodes
        self._context = context = Context(options, parent, counters, nodes)
        self.rank, self.world, self.counters = context.rank, context.world, context.counters
        self.group = context.group
        self._device, self._may_code_on_device = device, may_code_on_device
        self._blockwise: BlockwiseRoute | None = None
        self._connected: _Connected | None = None
        if peers is not None and options.spec.is_blockwise:
            self._blockwise = BlockwiseRoute(context, peers.nodes)
            peers.close()  # The ranks needed them only to agree and to find their nodes.
        elif peers is not None:
            self._connected = _Connected(context, peers, recovers=recovers, uses_device=uses_device)
        self._supervisor: Supervisor | Unsupervised
        routes: list[Route | None]
        if (own := self._connected) is None:
            self._plain = PlainRoute(context)
            self._supervisor = Unsupervised(context)
            routes = [self._blockwise, self._plain]
        else:
            self._plain = PlainRoute(context, own.supervisor, own.agreements)
            self._supervisor = own.supervisor
            if may_code_on_device:
                self.guarded(partial(own.open_device, context, device))
                own.peers.take_wait_s()
            routes = [None if is_private else self._plain, own.device, own.shares, own.host]
        self._routes = [route for route in routes if route is not None]
        self.feedback = Feedback(context, own.supervisor if own else None)
        # Inside a node the device backend is faster, and between nodes the plugin sends less.
        stays = peers and uses_device and (peers.nodes.count == 1 or options.uses_plugin)
        if stays and not (spec := options.spec).is_lossy:
            if spec.method and not spec.is_auto:
                spec = parse_spec(spec.text.partition("+")[0] if spec.cast else "none")
            context.tuner = Tuner(replace(options, spec=spec), self.rank, 1)
        elif own is not None and own.shares is not None and options.spec.method:
            self.call("connecting the node", lambda _: own.connect_node(device))

    # --- setting up -------------------------------------------------------------------------------

    @property
    def options(self) -> Options:
        return self._context.options

    @property
    def spans_nodes(self) -> bool:
        return self._connected is not None and self._connected.peers.nodes.count > 1

    def code_only_if_slow(self) -> None:
        """Send values uncoded unless the link is slow. Call it before the first transfer."""
        if self._connected is not None and not self.options.spec.is_auto:
            self._connected.step.code_only_if_slow()

    def share(self, notice: NoGainNotice, backlog: Backlog) -> None:
        """Join a model's other sessions. "auto" advises against compression only if none gains."""
        self._context.tuner.report_to(notice)
        self._context.backlog = backlog

    def assume_no_copies(self) -> None:
        """Promise that no rank outside the model's mesh holds the same parameters."""
        if self._blockwise is not None:
            self._blockwise.may_have_copies = False

    def set_error_hint(self, text: str) -> None:
        """Set the end of later error messages, which tells the user what an error has left."""
        self._context.error_hint = text

    def set_job_step(self, step: int | None) -> None:
        """Set the step that errors name, instead of the one in the statistics."""
        self._context.job_step = lambda: step

    def track(
        self,
        names: Names,
        shapes: Shapes | None = None,
        scatters: bool = False,
        *,
        has_replicas: bool = True,
    ) -> LossyReducer | None:
        """Keep the error-feedback state of a lossy spec for these tensors, which layouts may name.

        shapes: of what this rank exchanges of each, if that is not the whole tensor.
        scatters: they go by reduce-scatter, for which the method must keep no state per element.
        has_replicas: all ranks of the group apply the same means.
        """
        own = self._connected
        has_shares = own is not None and own.shares is not None
        lossy = self.feedback.track(names, shapes, scatters, prefers_nodes=has_shares)
        if own is None or lossy is None or not self._may_code_on_device:
            return lossy
        own.why_not_device = "only DDP and HSDP run a lossy method on the device"
        if has_replicas:
            self.guarded(partial(own.open_sparse, self._context, self.feedback, self._device))
            own.peers.take_wait_s()
        if own.device is not None:
            self._routes.insert(self._routes.index(own.shares or own.host), own.device)
        elif self.options.state == "device" and self.world == 1:
            self.feedback.place_state(None)
        elif self.options.state == "device":
            self.close()
            raise ArgumentError(f"state='device': {own.why_not_device}")
        return lossy

    # --- a step -----------------------------------------------------------------------------------

    def codes(self, tensor: torch.Tensor, is_gather: bool = False) -> bool:
        """Tell whether ``start`` would now compress a tensor, unless its layout is lossy."""
        options = self.options
        if options.uses_plugin:
            return False
        is_free = options.has_device_backend and not options.states_lossless_exchange
        # Beside a lossy method, the device backend keeps what lossless coding would only delay.
        # The measured link decides only about gathers, as the bits of a sum depend on its route.
        if is_free and options.spec.is_lossy and not options.spec.is_auto:
            if not self.spans_nodes or (is_gather and not self._context.is_link_slow):
                return False
            self._context.relies_on_slow_link |= is_gather
        has_method = self._connected is not None and self._context.tuner.spec.method is not None
        return has_method and is_exchanged(tensor) and tensor.numel() > 0

    def start(
        self,
        layout: Layout,
        source: Source,
        output: torch.Tensor | None = None,
        *,
        average: Average = False,
        done: Done | None = None,
        shards: Shards | None = None,
        is_deferred: bool = False,
    ) -> Transfer:
        """Begin the layout's operation, whose failure ``wait`` raises.

        source: all ranks' shards, rank 0's first, except in an all-reduce. It is overwritten.
        output: of a reduce-scatter; the other results are in ``source``.
        average: selects the sum, the mean or another scale; see ``Average``.
        done: called on any thread once the transfer has ended.
        is_deferred: a rank may wait for it alone.
        """
        if isinstance(source, torch.Tensor) and self._may_use_host():
            _refuse_capture(source, self.options.spec.text)
        operands = Operands(source, output, average, shards)
        layout = self._lossless_if_needed(layout)
        transfer = Transfer(self._context.place(layout), layout, done)
        transfer.is_deferred = is_deferred
        with self._supervisor.opening(transfer) as is_open:
            if is_open:
                self.feedback.finish_loading()
                route = next(each for each in self._routes if each.takes(layout, operands))
                route.start(transfer, operands)
        return transfer

    def _may_use_host(self) -> bool:
        spec = self._context.tuner.spec
        is_choosing = self.options.spec.is_auto and not self.options.uses_plugin
        return self._connected is not None and (spec.method is not None or is_choosing)

    def _lossless_if_needed(self, layout: Layout) -> Layout:
        """Drop the names, which select the lossy method, where there is none for this dtype."""
        if self._blockwise or not layout.names or (self._context.lossy and layout.dtype in CODED):
            return layout
        if self._context.lossy is not None:
            self.feedback.warn_of_uncoded(layout.dtype)
        return layout._replace(names=())

    def gossip(
        self,
        gossip: _core.Gossip,
        source: torch.Tensor,
        read: Callable[[torch.Tensor], torch.Tensor] = lambda values: values,
    ) -> None:
        """Update flat float32 values by a round of gossip, which waits for neighbors only.

        read: given the values on the host, returns those that take part in their place.
        """
        assert self._connected is not None
        transfer = Transfer(f"gossip round {gossip.rounds + 1}", Layout(0, "float32", ()))
        with self._connected.supervisor.opening(transfer) as is_open:
            if is_open:
                self._connected.host.start_gossip(transfer, gossip, source, read)
        self.wait(transfer)

    @contextlib.contextmanager
    def bypass(self, layout: Layout, tensor: torch.Tensor) -> Iterator[None]:
        """Account for a collective that the front end makes itself, where ``codes`` is False."""
        context, own = self._context, self._connected
        if (
            own is not None
            and self.options.spec.is_auto
            and not self.options.uses_plugin
            and is_exchanged(tensor)
            and tensor.numel()
        ):
            own.supervisor.where = context.place(layout)
            self.guarded(lambda: own.agreements.require(layout))
            context.convert(layout, tensor.detach().view(-1))
        self.counters.add_plain(tensor.nbytes, 0.0)
        self.count_ring(layout.operation, tensor.nbytes)
        with context.tuner.timing(tensor):
            yield

    def count_ring(self, operation: str, size: int) -> None:
        """Count what an uncompressed collective on an input of this size sends to other nodes."""
        self._context.count_ring(operation, size)

    @property
    def overflows(self) -> bool:
        """Tell whether this rank's lossy transfers have overflowed, once all of them have ended."""
        return self._connected is not None and self._connected.step.overflows

    def end_step(self, done: Done | None = None, *, overflows: bool = False) -> StepEnd:
        """Begin to end the step, behind all of its transfers.

        overflows: the step is to be skipped, because of gradients outside this session.
        """
        end = StepEnd(self._context.place(), done)
        end.overflows_elsewhere = overflows

        def count() -> None:
            self._context.count_step()
            end.outcome = Outcome.APPLIED
            end.end()

        if (own := self._connected) is None:
            self._plain.once_idle(count)
            return end
        if own.device is not None:
            with contextlib.suppress(GradwireError):  # It has ended the transfers, and this step.
                self._context.backlog.settle_all_of(own.device)
        begin = own.step.end(end)
        with own.supervisor.opening(end) as is_open:
            if is_open:
                self._plain.once_idle(begin)
        return end

    def finish_step(
        self, gradients: Iterable[torch.Tensor | None] = (), *, overflows: bool = False
    ) -> Outcome:
        """End the step and wait. It raises on all ranks if one has failed.

        gradients: become NaN after an overflow on any rank, so that every loop skips the step.
        overflows: see ``end_step``.
        """
        self.wait(end := self.end_step(overflows=overflows))
        if end.outcome is Outcome.OVERFLOWED:
            mark_overflow(gradients)
        return end.outcome

    def wait(self, work: Pending, *, is_alone: bool = False) -> None:
        """Block until the work has ended on this rank, and raise its error if it has one.

        With node shares this also gathers the result, so all ranks of the node must call it. A
        failure on another rank may show only in ``settle`` or at the end of the step.

        is_alone: the other ranks may not wait for this deferred transfer here.
        """
        self._context.backlog.settle(work, is_alone=is_alone)
        self._supervisor.wait(work)
        if not isinstance(work, Transfer):
            return
        work.order_stream()
        if (gather := work.gather) is not None:
            work.gather = None
            work.written_by(self._supervisor.guarded(gather))
            work.order_stream()

    def forget(self, layout: Layout) -> None:
        """Free what is kept for a layout, on all ranks. Error feedback stays with its tensors."""
        if (own := self._connected) is not None:
            for each in {layout, layout._replace(is_split=own.shares is not None)}:
                own.agreements.forget(each)
                own.host.forget(each)
                if own.device is not None:
                    own.device.forget(each)

    # --- small collectives ------------------------------------------------------------------------

    def maximum(self, numbers: Sequence[int]) -> list[int]:
        """Return the elementwise maximum over all ranks. It implies ``settle``."""
        return self._supervisor.maximum(numbers)

    def settle(self) -> None:
        """Raise unless all ranks have finished the transfers that this one has waited for."""
        self._supervisor.settle()

    def call(self, where: str, function: Callable[[Peers | UserGroup], Result]) -> Result:
        """Settle, and call a function with a group for small collectives.

        If it raises, the ranks that would wait for this one get an error that begins with
        ``where``. So it also suits local work between collectives, such as an optimizer's step.
        """
        self.settle()
        if (own := self._connected) is None:
            return function(self.group)
        own.supervisor.where = where
        result = self.guarded(lambda: function(own.peers))
        own.peers.take_wait_s()
        return result

    def broadcast(self, where: str, tensors: Iterable[torch.Tensor]) -> None:
        """Overwrite tensors by those of rank 0, without compression."""

        def send(peers: Peers | UserGroup) -> None:
            for tensor in filter(torch.numel, tensors):
                values = tensor.detach().cpu().contiguous()
                peers.broadcast(as_bytes(values))
                tensor.detach().copy_(values)

        self.call(where, send)

    def guarded(self, function: Callable[[], Result]) -> Result:
        """Like ``call``, but without waiting for other ranks first."""
        if (own := self._connected) is None:
            return function()
        own.agreements.await_queued()
        return own.supervisor.guarded(function)

    # --- failures and the end ---------------------------------------------------------------------

    @property
    def error(self) -> GradwireError | None:
        """The failure because of which further transfers fail."""
        return self._supervisor.error

    def abort(self, error: BaseException) -> None:
        """Publish a failure from elsewhere and disconnect, so that no peer waits for this rank."""
        self._supervisor.abort(error)

    def join_streams(self) -> None:
        """Let the current streams wait for the device work that failed transfers have left."""
        if self._connected is not None:
            self._connected.supervisor.staging.join()

    def reset(self) -> None:
        """Go on after a step that has failed on all ranks. Raises TransportError if it cannot."""
        if (own := self._connected) is None or self.error is None:
            return
        own.supervisor.check_recoverable()
        own.host.buckets.reset()
        if self._context.lossy is not None:
            self._context.lossy.means.buckets.reset()
        own.supervisor.reset()

    def close(self) -> None:
        """Release threads, buffers and connections. Statistics and state remain."""
        if (own := self._connected) is None:
            self._supervisor.close()
            return
        if own.device is not None:
            own.device.end_arrived()
        is_cut_short = own.supervisor.has_open_work
        own.supervisor.close()  # This comes first, so that no share of an aborted sum is sent.
        if own.shares is not None:
            own.shares.node.close(has_failed=is_cut_short)
        if own.device is not None:
            own.device.close()
        own.step.close()
        if self._context.lossy is not None:
            self._context.lossy.close()

    # --- statistics and checkpoints ---------------------------------------------------------------

    def stats(self) -> Stats:
        """Return the totals of this rank so far."""
        totals = replace(self.counters.read(), uses_plugin=self.options.uses_plugin)
        totals = self._context.tuner.describe(totals)
        totals.route, totals.why_not_device = self.route
        return totals

    @property
    def route(self) -> tuple[str, str]:
        """``Stats.route`` and ``Stats.why_not_device``."""
        if (own := self._connected) is None:
            name = "plain" if self._blockwise is None else "blockwise"
            return name, f"the kernels do not run the spec {self.options.spec.text!r}"
        if not self._context.tuner.spec.method:
            return "plain", own.why_not_device
        if own.device and self._context.lossy and not self._context.lossy.means.is_on_device:
            return "host", "the checkpoint divides the state as the kernels cannot"
        return "host" if own.device is None else "device", own.why_not_device

    def specs_of(self, layout: Layout) -> list[str]:
        """Return the lossless spec that each tensor of a layout now gets."""
        spec = self._context.tuner.spec
        specs = [spec.text, *self.options.rules.specs()]
        return [specs[tensor.group] if spec.method else spec.text for tensor in layout.tensors]

    def save_choice(self) -> dict[str, str]:
        """Return what "auto" has chosen."""
        return self._context.tuner.save()

    def resume_choice(self, state: dict[str, Any]) -> None:
        self._context.tuner.resume(state)

    def state_dict(self, *, has_slots: bool = True) -> dict[str, Any]:
        """Return statistics, the choice of "auto" and this rank's error feedback, all locally."""
        stats = saved_stats(self.counters)
        head = {"version": 1, "spec": self.options.spec.text, "order": self.options.order}
        route = self._connected and self._connected.device
        with route.reading_state() if isinstance(route, SparseRoute) else contextlib.nullcontext():
            lossy = self.feedback.save(stats, has_slots=has_slots)
        return head | self.save_choice() | {"stats": stats} | lossy

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore a state, or raise ArgumentError and change nothing."""
        if state.get("version") != 1:
            raise ArgumentError(f"state has version {state.get('version')!r}, known is 1")
        try:
            Counters().load_state_dict(state["stats"])
        except (AttributeError, KeyError, TypeError, ValueError) as error:
            raise ArgumentError(f"state: 'stats' is not what state_dict gave: {error}") from None
        if is_collective := self._context.lossy is not None and is_from_dcp(state):
            state = from_slots(state, self.world, partial(self.broadcast, "loading the state"))
        self.counters.load_state_dict(self.feedback.load(state, is_collective=is_collective))
        self.resume_choice(state)


def _refuse_capture(tensor: torch.Tensor, spec: str) -> None:
    if _compat.has_streams(tensor) and _compat.is_capturing(tensor):
        raise ArgumentError(
            f"spec {spec!r} cannot be captured in a device graph, because it needs the host in "
            "every step. Capture the model without its collectives, as torch.compile and "
            "make_graphed_callables do, or use `gradwire nccl` instead"
        )
