"""The communication of a ``ShardedOptimizer``. All ranks make the same calls in the same order."""

from __future__ import annotations

import io
import logging
import math
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import torch

from gradwire.errors import ArgumentError
from gradwire.torch import _compat
from gradwire.torch._comm.latch import Latch
from gradwire.torch._comm.threads import Thread
from gradwire.torch._config.options import Arguments, Options
from gradwire.torch._config.support import check_support
from gradwire.torch._frontends.zero.edits import EditWatch
from gradwire.torch._frontends.zero.lossy import LossyGradients
from gradwire.torch._frontends.zero.overlap import EarlyReductions
from gradwire.torch._frontends.zero.owned import Bucket, Owned, bucket_members
from gradwire.torch._lossy.facts import fingerprint
from gradwire.torch._lossy.hashes import hash_of
from gradwire.torch._session.dcp_bytes import for_dcp
from gradwire.torch._session.joining import open_session
from gradwire.torch._stats import Counters

_logger = logging.getLogger("gradwire.torch")
_UNCHANGED = "parameters are as they were before the step; no further step is possible"
_LOST = "the step is lost, parameters may be old or new: resume from a checkpoint"
_SAVING = "state_dict()"
_SAVING_ADVICE = (
    "every rank must call ShardedOptimizer.state_dict(); to save on rank 0 alone, first call "
    "consolidate_state_dict() on every rank"
)
_ADVICE_AFTER_S = 10.0
_GATHERS_IN_FLIGHT = 4
_EPSILON = 1e-6  # of PyTorch's clip_grad_norm_
_INTEGERS = {2: torch.int16, 4: torch.int32, 8: torch.int64}


class Reducer:
    """Gives owned runs their mean gradients, and sends the updated runs to all ranks."""

    def __init__(
        self, group: Any, arguments: Arguments, prepare: Callable[[], list[Any]], counters: Counters
    ) -> None:
        """prepare: returns the parameters; its ArgumentError is raised on every rank."""
        parameters: list[Any] = []

        def check(options: Options) -> None:
            check_support(options.spec, "ShardedOptimizer", options.rules.specs())
            parameters.extend(prepare())

        purpose = ", for ShardedOptimizer"
        self._session = session = open_session(group, arguments, purpose, check, counters=counters)
        session.group.device = parameters[0].device
        session.set_error_hint(_UNCHANGED)
        self._is_plain = session.options.spec.method is None
        self.level = session.stats().level
        self._owned: list[Owned] = []
        self._buckets: list[Bucket] = []
        # On the user's group, an early start could come between the user's own collectives.
        # A lossy method must not see a gradient twice, so it cannot start on a prediction.
        self._overlap = EarlyReductions(
            is_enabled=not (self._is_plain or session.options.spec.is_lossy)
        )
        self.lossy: LossyGradients | None = None
        self._used: set[int] = set()  # ids of the parameters with a gradient on some rank
        self._clipped: list[tuple[int, int] | None] | None = None  # of gradients already reduced
        self.edits = EditWatch(is_enabled=session.world > 1)

    def name_step(self, step: int) -> None:
        """Say which step errors name from now on."""
        self._session.set_job_step(step)

    def add(self, owned: Sequence[Owned], optimizer: torch.optim.Optimizer) -> None:
        """optimizer: the one that steps the runs."""
        for one in owned:
            one.name = f"parameter {len(self._owned)}"
            self._owned.append(one)
            self.edits.add(one.parameter)
        if self._session.options.spec.is_lossy:
            self.lossy = self.lossy or LossyGradients(self._session, self._owned)
            self.lossy.follow(optimizer)
        for members in bucket_members(owned):
            self._buckets.append(Bucket(len(self._buckets), members, self._session))
            self._overlap.add(self._buckets[-1])

    def close(self) -> None:
        self._overlap.close()
        self.edits.close()
        self._session.close()
        self.discard()

    def broadcast(self, parameters: Sequence[Any]) -> None:
        """Overwrite parameters by rank 0's."""
        self._session.broadcast("the initial parameters", parameters)

    def agree(self, lines: list[str]) -> list[int]:
        """Raise ArgumentError on all ranks unless all are about to do what ``lines`` say.

        The same message carries what ``reduce`` needs, which is returned. It has one length for all
        operations, so that ranks in different ones get an error and remain usable.
        """
        digests = fingerprint("\n".join(lines))

        def combine(_: Any) -> list[int]:
            is_reduced = self._overlap.is_idle() and self._clipped is not None
            is_due = not is_reduced or self._clipped != self._checksums()
            used = [one.parameter.grad is not None for one in self._owned]
            early = self._overlap.numbers() if self.lossy is None else []
            return self._session.maximum([*digests, is_due, *self.edits.numbers(), *used, *early])

        largest, least, *joined = self._session.call(lines[0], combine)
        if largest != -least:
            difference = str(self._session.call(lines[0], lambda peers: peers.compare(lines)))
            advice = f"; {_SAVING_ADVICE}" if _SAVING in difference else ""
            raise ArgumentError(f"ranks differ, so nothing was done: {difference}{advice}")
        return joined

    def reduce(self, lines: list[str], loss_scale: float | None) -> None:
        """Set ``run.grad`` to the mean gradient, or to None if no rank has a gradient.

        loss_scale: None without a GradScaler, and 1.0 after its ``unscale_``.
        """
        self._session.call(lines[0], lambda _: self._follow_parameters())
        is_due, most, minus_least, *joined = self.agree(lines)
        if conflicts := self.edits.conflicts([most, minus_least], self._maximum):
            self._check_edits(conflicts)
        if is_due and self.lossy is not None and self._clipped is not None:
            self.lossy.lossy.discard(o.name for o in self._owned if o.run.grad is not None)
        if is_due:
            self.discard()
            flags, rest = joined[: len(self._owned)], joined[len(self._owned) :]
            self._used = {id(o.parameter) for o, f in zip(self._owned, flags, strict=True) if f}
            self._session.call(lines[0], lambda _: self._reduce(rest, loss_scale))
        if self.lossy is not None and loss_scale is None and self.lossy.lossy.has_overflowed:
            self.discard()
            raise ArgumentError("a gradient is not finite, so nothing was done")

    def _maximum(self, numbers: Iterable[int]) -> list[int]:
        session = self._session
        return session.call("comparing gradients", lambda _: session.maximum(list(numbers)))

    def _check_edits(self, conflicts: list[int]) -> None:
        """Raise unless these gradients are the same on all ranks, as DDP around the model has them.

        They are then their own mean, and any edit is right.
        """
        gradients = [one.parameter.grad for one in self._owned]
        unequal, has_values = self._compare([gradients[k] for k in conflicts])
        if not has_values:  # Zeros are equal without DDP too, so the other gradients decide.
            others, _ = self._compare(gradients)
            unequal = [any(others)] * len(conflicts)
        if any(unequal):
            raise ArgumentError(
                f"the gradient of {self._owned[conflicts[unequal.index(True)]].name} was changed "
                "after backward(), and not just by the same factor on all ranks, so nothing was "
                "done. With ShardedOptimizer, .grad is this rank's own gradient and not the mean. "
                "Clip with max_norm= or optimizer.clip_grad_norm_() instead of torch.nn.utils. Use "
                "the optimizer's weight_decay=, and put other penalties into the loss. Mask in "
                "parameter.register_hook(), and under powersgd also mask the weights after step(). "
                "Scale in place, with mul_() or div_(). Assign gradients from elsewhere after "
                "optimizer.zero_grad(), as a clone() if they were written in place"
            )

    def _compare(self, gradients: list[Any]) -> tuple[list[bool], bool]:
        """Tell which differ between the ranks, and whether any is not zero."""
        has_values = any(g is not None and bool(g.to_dense().any()) for g in gradients)
        flag, *joined = self._maximum([has_values, *(x for g in gradients for x in _digest(g))])
        return [a != -b for a, b in zip(joined[::2], joined[1::2], strict=True)], bool(flag)

    def _reduce(self, joined: list[int], loss_scale: float | None) -> None:
        if self.lossy is None:
            self._overlap.reduce(self._used, joined)
        else:
            self._overlap.skip()
            self.lossy.reduce(self._buckets, self._used, loss_scale)

    def gather_lossy(self, keeps: bool) -> list[dict[str, Any]]:
        """Return all ranks' lossy states, or nothing unless this rank ``keeps`` them."""

        def gather(peers: Any) -> list[dict[str, Any]]:
            assert self.lossy is not None
            torch.save(self.lossy.save(), own := io.BytesIO())
            data, states = torch.frombuffer(own.getbuffer(), dtype=torch.uint8), []
            for rank, size in enumerate(peers.all_gather(torch.tensor([len(data)], device="cpu"))):
                message = data if rank == peers.rank else data.new_empty(int(size))
                peers.broadcast(message, rank)
                if keeps:
                    state = torch.load(io.BytesIO(message.numpy().data), weights_only=True)
                    states.append(state | {"lossy": for_dcp(state["lossy"])})
            return states

        return [] if self.lossy is None else self._session.call(_SAVING, gather)

    def discard(self) -> None:
        """Free the mean gradients."""
        self._clipped = None
        for one in self._owned:
            one.run.grad = None

    def unscale(self, loss_scale: float, found_inf: bool) -> bool:
        """Divide the mean gradients by the loss scale; tell whether any rank has an overflow."""
        is_finite = all(mean.mul_(1 / loss_scale).isfinite().all() for mean in self._means())
        return bool(self._session.maximum([found_inf or not is_finite])[0])

    def clip(self, max_norm: float, norm_type: float = 2.0, *, is_early: bool = False) -> float:
        """Clip the mean gradients and return their norm before it, identical on all ranks.

        is_early: the caller may still change ``.grad``, which is then reduced again. So it is
        scaled as well.
        """
        means = self._means()
        norms = [float(torch.linalg.vector_norm(g, norm_type, dtype=torch.float64)) for g in means]
        if norm_type == torch.inf:
            largest = torch.tensor([0.0, *norms], dtype=torch.float64, device="cpu").max()
            norm = float(self._gather_number(float(largest)).max())  # max() would drop a NaN
        else:
            total = sum(self._gather_number(sum(n**norm_type for n in norms)).tolist())
            norm = math.sqrt(total) if norm_type == 2 else total ** (1 / norm_type)
        factor = min(max_norm / (norm + _EPSILON), 1.0)
        for gradient in [*means, *(one.parameter.grad for one in self._owned if is_early)]:
            if gradient is not None and factor != 1.0:
                gradient.mul_(factor)
        self._clipped = self._checksums() if is_early else None
        if is_early:
            self.edits.accept(one.parameter for one in self._owned)
        return norm

    def update(self, name: str, step: Callable[[], None]) -> None:
        """Step the runs once every rank has its gradients, and gather the new parameters."""
        session = self._session
        session.settle()
        session.set_error_hint(_LOST)
        session.call(name, lambda _: step())
        self.discard()
        if self._is_plain:  # the user's group would wait for a rank that has failed
            session.maximum([0])
        session.call("step()", lambda _: self._gather_parameters())
        session.settle()
        session.set_error_hint(_UNCHANGED)

    def agree_to_save(self, lines: list[str]) -> None:
        """Agree on gathering the state; a rank that is alone in it is told why it waits."""
        has_ended = Latch()

        def advise() -> None:
            if not has_ended.wait(_ADVICE_AFTER_S):
                _logger.warning("waiting: %s", _SAVING_ADVICE)

        self._session.settle()
        self._session.set_error_hint(_SAVING_ADVICE)
        advice = Thread("gradwire-advice", advise, has_ended.set)
        try:
            self.agree([_SAVING, *lines])
        finally:
            advice.close()
            self._session.set_error_hint(_UNCHANGED)

    def gather_runs(self, index: int, run: Any) -> Any:
        """Return all ranks' runs of one state tensor of a parameter, padded, on the CPU."""
        slot = torch.zeros(self._owned[index].cut.length, dtype=run.dtype, device="cpu")
        slot[: len(run)].copy_(run)
        return self._session.call(_SAVING, lambda peers: peers.all_gather(slot))

    def _follow_parameters(self) -> None:
        for one in self._owned:
            one.follow()

    def _gather_parameters(self) -> None:
        gathers: deque[Callable[[], None]] = deque()
        for bucket in self._buckets:
            if len(gathers) == _GATHERS_IN_FLIGHT:
                gathers.popleft()()
            if bucket.is_in(self._used):
                gathers.append(bucket.gather())
        for finish in gathers:
            finish()

    def _gather_number(self, number: float) -> Any:
        own = torch.tensor([number], dtype=torch.float64, device="cpu")
        return self._session.call("gradient norm", lambda peers: peers.all_gather(own)).view(-1)

    def _means(self) -> list[Any]:
        return [one.run.grad for one in self._owned if one.run.grad is not None and len(one.run)]

    def _checksums(self) -> list[tuple[int, int] | None]:
        gradients = (one.parameter.grad for one in self._owned)
        return [None if gradient is None else _checksum(gradient) for gradient in gradients]


def _digest(gradient: Any) -> list[int]:
    if gradient is None:
        return fingerprint("")
    return fingerprint(str(int(hash_of(gradient.detach().to_dense().contiguous()))))


def _checksum(gradient: Any) -> tuple[int, int]:
    """Computed on the gradient's device. Edits through ``.data`` change only the sum."""
    bits = gradient.to_dense().view(_INTEGERS[gradient.element_size()])
    return _compat.version_counter(gradient), int(bits.sum())
