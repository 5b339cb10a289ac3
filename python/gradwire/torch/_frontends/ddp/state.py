"""``HookState``: hands DDP's buckets to a session, and gives DDP the futures of their means."""

from __future__ import annotations

import threading
import weakref
from collections.abc import Callable
from functools import partial
from typing import Any, cast

import torch
import torch.distributed as dist

from gradwire.errors import ArgumentError, GradwireError, TransportError
from gradwire.torch import _compat
from gradwire.torch._config.ddp import PYTHON_REDUCER, skips_buckets
from gradwire.torch._config.names import Names
from gradwire.torch._frontends.ddp.averaging import Averaging, StepScale
from gradwire.torch._frontends.ddp.layouts import Layouts
from gradwire.torch._loop import discovery
from gradwire.torch._loop.reducer import LossyReducer
from gradwire.torch._session.lossy_controls import LossyControls
from gradwire.torch._session.session import Session
from gradwire.torch._session.state_dict import place_in_job, with_all_keys
from gradwire.torch._session.transfer import Pending, StepEnd, Transfer
from gradwire.torch._stats import Reporting, Stats


class HookState(Reporting, LossyControls):
    """The state of a DDP communication hook; ``hook`` and ``attach`` create it."""

    def __init__(self, session: Session, names: Names, model: Any = None) -> None:
        """model: the DDP or replicate model, whose options are followed, if it is known."""
        self.options = options = session.options
        self._session, self._counters = session, session.counters
        self._lossy = session.track(names)
        if self._lossy is not None:
            self._lossy.follow_ddp(model)
        self._layouts = Layouts(session, names)
        matches_ddp = options.order == "gloo" and not (options.spec.cast or options.is_disabled)
        self._averaging = Averaging(model, session.rank, session.world, matches_ddp)
        self._may_skip = skips_buckets(model)
        self._next_index = 0
        self._scale: StepScale
        self._end: StepEnd | None = None  # of the last step
        self._errors: dict[int, list[Exception]] = {}  # to raise, by the id of the backward pass
        self._split: list[tuple[Transfer, Callable[[Transfer, Pending], None]]] = []
        self._handles: list[torch.utils.hooks.RemovableHandle] = []
        self._place = place_in_job()
        self._observed_bytes = 0
        self._is_closed = False

    def __reduce__(self) -> tuple[Any, ...]:
        """Threads and connections cannot be copied: a copy or pickle is the ``state_dict``."""
        return dict, (self.state_dict(),)

    # --- for users ------------------------------------------------------------------------------

    @property
    def error(self) -> GradwireError | None:
        """The failure because of which further steps raise, or None."""
        return self._session.error

    def stats(self) -> Stats:
        """Return the totals of this rank so far."""
        return self._session.stats()

    def state_dict(self) -> dict[str, Any]:
        """Return what a checkpoint should hold; ``torch.load(weights_only=True)`` reads it.

        It does not communicate. With a lossless spec it holds statistics and the choice of "auto",
        and one rank's serves all. A lossy spec adds this rank's error-feedback state, so each rank
        saves its own, or all pass the state to ``torch.distributed.checkpoint``.
        """
        session = self._session
        return with_all_keys(session.state_dict(), (session.rank, session.world), self._place)

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore statistics, the choice of "auto" and the error-feedback state.

        Every rank loads its own, before the first backward pass; for another number of ranks see
        ``merge_states``. Given rank 0's state, other ranks warn and continue without residuals.
        After a change of spec, it warns and starts afresh. Raises ArgumentError for an unknown
        version, or for the residuals of any other rank.
        """
        self._session.load_state_dict(state)

    def plan(self) -> dict[str, str]:
        """Return, by parameter name, the spec that a lossy method, rule or policy now gives it.

        Call it between steps. It is empty before the first step and for a fixed lossless spec. It
        is the same on all ranks; with ``local_group``, on the first rank of each node.
        """
        return self._layouts.plan() if self._lossy is None else self._lossy.means.tensors.plan()

    def _lossy_states(self) -> list[LossyReducer]:
        return [] if self._lossy is None else [self._lossy]

    def reset(self) -> None:
        """Go on after a step that has failed, from the next backward pass on.

        All ranks call it, after ``backward()`` has raised on all of them; it does not communicate.
        No gradient of the failed step is valid: zero them and repeat the step. With a lossy method,
        whose residuals hold a part of them, go on to the next batch instead. Without a failure it
        changes nothing. Raises TransportError where a rank could not end the step in order (it has
        died, or has lost track of a peer): then only a new process group helps.
        """
        self._session.reset()

    def close(self) -> None:
        """Release the threads, buffers and connections. Backward passes raise until ``attach``.

        ``stats`` and ``state_dict`` keep working, and the user's process group is left alone.
        Call it on all ranks, unless this one is handling an exception.
        """
        self._is_closed = True
        self._session.close()
        self._averaging.close()
        for handle in self._handles:
            handle.remove()

    def _end_join(self) -> None:
        if self._lossy is not None and not self._is_closed and self.error is None:
            self._lossy.end_join(self._session.maximum)

    # --- for DDP, on the thread of the backward pass ----------------------------------------------

    def reduce(self, bucket: dist.GradBucket) -> torch.futures.Future[torch.Tensor]:
        """Take a bucket over; returns the future of its mean, which lies in the bucket's memory."""
        session = self._session
        model = self._lossy and self._lossy.model and self._lossy.model()
        if _compat.may_have_joined_ranks(model):
            discovery.at_end_of_join(_compat.ddp_of(model), self._end_join)
        try:
            self._check_order(bucket)
            layout = self._layouts.of(bucket)
        except Exception as error:
            session.abort(error)
            raise
        buffer, scale = bucket.buffer(), partial(self._scale, bucket.parameters())
        future: torch.futures.Future[torch.Tensor]
        future = torch.futures.Future(devices=[buffer.device] * _compat.has_streams(buffer))
        once = threading.Lock()
        # DDP casts an exception that is set on a future to a tensor and loses its text; one that a
        # callback raises reaches the caller of backward(). On a device, PyTorch would run a
        # future's callback on any of its streams, so the backward pass gets the callback there.
        errors = self._errors_of_pass() if _compat.has_streams(buffer) else None

        def finish(transfer: Transfer, end: Pending | None = None) -> None:
            if not once.acquire(blocking=False):  # it may have failed while it was being split
                return
            if (error := transfer.error or (end.error if end else None)) is not None:
                if _compat.has_streams(buffer):  # else the future opens a context on device 0
                    torch.accelerator.set_device_index(buffer.device.index)
                if errors is None:
                    future.set_exception(cast(Any, error))  # PyTorch declares a result's type.
                else:
                    errors.append(error)
                    session.join_streams()  # DDP will copy the bucket to the gradients.
                    _compat.fail_for_python(future, buffer, error)
            else:
                transfer.complete(future, buffer)

        def finish_whole(transfer: Pending, end: Pending | None = None) -> None:
            assert isinstance(transfer, Transfer)
            if not transfer.layout.is_split:
                finish(transfer, end)

        done = None if layout.is_last else finish_whole
        transfer = session.start(layout, buffer, average=scale, done=done)
        if transfer.layout.is_split:
            self._split.append((transfer, finish))
        if layout.is_last:  # its future waits for the end of the step
            self._end_step(partial(finish_whole, transfer))
        if errors is not None:
            return future
        mean: torch.futures.Future[torch.Tensor] = future.then(lambda done: done.value())
        return mean

    def _errors_of_pass(self) -> list[Exception] | None:
        """Return a list whose first error the running backward pass raises at its end, if any."""
        if (number := _compat.backward_pass_id()) is None:
            return None
        if number not in self._errors:
            self._errors = {number: []}
            _after_ddp(partial(_raise_first, self._errors[number]))
        return self._errors[number]

    def _check_order(self, bucket: dist.GradBucket) -> None:
        if isinstance(bucket, tuple):
            raise ArgumentError(PYTHON_REDUCER)
        index, is_first = bucket.index(), self._next_index == 0
        is_early = is_first and self._end is not None and not self._end.ended.is_set()
        if self.error is None and (index < self._next_index or is_early):
            due = "the end of a step" if is_early else f"bucket {self._next_index}"
            raise TransportError(
                f"bucket {index} came where {due} was due: an earlier backward pass "
                "was cut short, and the ranks are out of step"
            )
        may_skip = self._may_skip or self.options.is_disabled
        if self.error is None and index > self._next_index and not may_skip:
            raise ArgumentError(
                f"DDP skipped bucket {self._next_index}: with skip_all_reduce_unused_params=True, "
                "use attach(model, spec) or pass the DDP model to hook(spec, model=...)"
            )
        if is_first:
            self._scale = self._averaging.begin_step()
            if may_skip and _compat.backward_pass_id() is not None:
                _compat.after_backward(self._end_skipped_step)
        self._next_index = index + 1

    def _end_step(self, done: Callable[[Pending], None] | None = None) -> StepEnd:
        self._next_index = 0
        self._averaging.end_step()
        if self._lossy is not None and _compat.backward_pass_id() is not None:
            _after_ddp(self._lossy.look_after_pass)
        self._end = end = self._session.end_step(done)
        # A node's ranks gather the means on this thread, and only once none of them has failed.
        split, self._split = self._split, []
        for transfer, finish in split:
            try:
                self._session.wait(end)
                self._session.wait(transfer)
            except GradwireError as error:
                transfer.error = error
            finish(transfer, end)
        return end

    def _end_skipped_step(self) -> None:
        if self._next_index:
            self._session.wait(self._end_step())

    # --- under GRADWIRE_DISABLE, ``attach`` registers no hook -------------------------------------

    def _observe(self, model: torch.nn.Module) -> None:
        """Count the steps and bytes that a script may print."""
        if not _compat.uses_python_reducer(model):
            note = partial(self._note_gradient, weakref.ref(model))
            trained = [p for p in model.parameters() if p.requires_grad]
            self._handles = [p.register_post_accumulate_grad_hook(note) for p in trained]

    def _note_gradient(self, model: weakref.ref[torch.nn.Module], parameter: torch.Tensor) -> None:
        if _compat.ddp_option(model(), "require_backward_grad_sync"):
            self._observed_bytes += parameter.numel() * parameter.element_size()
            _compat.after_backward(self._count_step)

    def _count_step(self) -> None:
        size, self._observed_bytes = self._observed_bytes, 0
        if size:
            self._counters.add_plain(size, 0.0)
            self._counters.add_step()


def _after_ddp(callback: Callable[[], None]) -> None:
    """DDP awaits the means and writes them to ``.grad`` in a callback that it has yet to queue."""
    _compat.after_outermost_backward(partial(_compat.after_backward, callback))


def _raise_first(errors: list[Exception]) -> None:
    """DDP raises RuntimeError for a hook's failure on a CPU too."""
    if errors:
        raise RuntimeError(f"{type(errors[0]).__name__}: {errors[0]}") from errors[0]
