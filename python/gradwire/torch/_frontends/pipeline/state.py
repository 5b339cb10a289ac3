"""``attach_pipeline`` and the state that it returns."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Iterable
from typing import Any

import torch.distributed as dist

from gradwire.errors import ArgumentError, TransportError
from gradwire.torch import _compat
from gradwire.torch._comm.rendezvous import user_group
from gradwire.torch._frontends.pipeline.gradients import Gradients
from gradwire.torch._frontends.pipeline.grid import Grid
from gradwire.torch._frontends.pipeline.links import Links, epilogues
from gradwire.torch._frontends.pipeline.plan import Plan
from gradwire.torch._session.checkpoint import restart
from gradwire.torch._session.first_rank import warn_of_lost_residuals
from gradwire.torch._session.state_dict import NotPickled
from gradwire.torch._stats import Stats

_FIRST_KEY = "rank0"


def attach_pipeline(
    schedule: Any,
    spec: str = "optimus",
    *,
    replicate_group: Any = None,
    tied: Any = None,
    connections: int | None = None,
) -> PipelineState:
    """Compress the gradients of a pipeline with Optimus-CC (Song et al. 2023).

    All ranks of all replicas call it. Afterwards ``schedule.step`` sends low-rank activation
    gradients, and returns with synchronized parameter gradients.

    schedule: a schedule of ``torch.distributed.pipelining``, with stages on the CPU.
    spec: "optimus", optionally with parameters, as in "optimus(matrix_rank=8,epilogue=false)".
    replicate_group: the ranks that hold the same stages. They take their first rank's parameters
    and, after each step, its buffers. They average their gradients, so the stages need no DDP.
    tied: this rank's copy of a parameter that several stages share, or a list if it has several.
    All copies take the earliest stage's values and get the sum of their gradients.
    connections: as for ``hook``, between replicas and between copies of tied parameters.

    Raises ArgumentError on all ranks for invalid arguments, or if the ranks' arguments differ.
    """
    stages = _compat.pipeline_stages(schedule)
    if not stages:
        raise ArgumentError(
            f"expected a schedule of torch.distributed.pipelining, got {type(schedule).__name__}"
        )
    if not isinstance(replicate_group, dist.ProcessGroup | None):
        raise ArgumentError(
            f"replicate_group must be a process group of this rank, got {replicate_group!r}"
        )
    grid = Grid(user_group(stages[0].group), replicate_group)
    with contextlib.ExitStack() as on_error:
        on_error.callback(grid.peers.close)
        plan = Plan(schedule, spec, tied, grid)
        state = PipelineState(
            schedule, plan, grid, Gradients(plan, grid, replicate_group, connections)
        )
        on_error.pop_all()
    return state


class PipelineState(NotPickled):
    """One rank's residuals, warm starts and statistics; ``attach_pipeline`` creates it."""

    def __init__(self, schedule: Any, plan: Plan, grid: Grid, gradients: Gradients) -> None:
        self._schedule, self._plan, self._grid, self._gradients = schedule, plan, grid, gradients
        self._replicas = gradients.replicas.session if gradients.replicas else None
        self._steps = 0
        self._key = f"rank{dist.get_rank()}"
        self._is_closed = False
        compressed = {} if plan.is_disabled else epilogues(schedule)
        if not plan.settings.epilogue:
            compressed = {key: set(range(_compat.micro_batches(schedule))) for key in compressed}
        stages = _compat.pipeline_stages(schedule)
        self._links = [Links(stage, plan.settings, compressed) for stage in stages]
        self._plain_step, schedule.step = schedule.step, self._step

    def stats(self) -> dict[str, Stats]:
        """Return what this rank has sent, by link.

        "backward N": stage N's activation gradients, before the backend's lossless compression.
        "replicas": parameter gradients. "embedding": the tied parameter.
        """
        found = {f"backward {x.index}": x.counters.read() for x in self._links if x.index}
        parts = {"replicas": self._replicas, "embedding": self._gradients.embedding}
        return found | {name: part.stats() for name, part in parts.items() if part is not None}

    def set_loss_scale(self, scale: float) -> None:
        """Declare the factor by which the loss is multiplied, on all ranks, before a step.

        Residuals then stay valid when the scale changes, and an overflow gives NaN gradients
        instead of an error. Raises ArgumentError unless 0 < scale < inf.
        """
        if not 0 < scale < math.inf:
            raise ArgumentError(f"loss scale must be above 0 and finite, got {scale!r}")
        for links in self._links:
            links.loss_scale = float(scale)
        if (replicas := self._gradients.replicas) is not None and replicas.lossy is not None:
            replicas.lossy.scale.set(scale)

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's state, for ``torch.save`` or ``torch.distributed.checkpoint``."""
        own = {
            "configuration": self._configuration(),
            "steps": self._steps,
            "encoders": [links.save() for links in self._links],
            "stats": [counters.state_dict() for counters in self._counters()],
            "replicas": self._replicas and self._replicas.state_dict(),
        }
        # A distributed checkpoint keeps one rank's value per key, and does not look into a tuple.
        return {self._key: (own,)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore this rank's state before the first step. It does not communicate.

        Given rank 0's state, other ranks warn and continue without residuals. Raises ArgumentError
        for the state of any other rank, spec, model or placement of stages, and CorruptError for a
        damaged one. Nothing is changed then.
        """
        try:
            (own,) = state[self._key if self._key in state else _FIRST_KEY]
            saved, steps = own["configuration"], own["steps"]
        except (KeyError, TypeError, ValueError):
            raise ArgumentError(
                f"state has no pipeline state under {self._key!r}; each rank loads what it saved"
            ) from None
        if self._key not in state:
            self._load_first_ranks_state(own)
            return
        self._check_configuration(saved, self._configuration())
        parsed = [(x, x.parse(data)) for x, data in zip(self._links, own["encoders"], strict=True)]
        if self._replicas is not None:
            self._replicas.load_state_dict(own["replicas"])
        for links, encoders in parsed:
            links.encoders = encoders
        for counters, totals in zip(self._counters(), own["stats"], strict=True):
            counters.load_state_dict(totals)
        self._steps = steps

    def close(self) -> None:
        """Restore the plain schedule, and release threads and connections."""
        if self._is_closed:
            return
        self._is_closed = True
        self._schedule.step = self._plain_step
        for links in self._links:
            links.close()
        self._gradients.close()
        self._grid.peers.close()

    def _load_first_ranks_state(self, first: dict[str, Any]) -> None:
        saved, replicas = first["configuration"], self._gradients.replicas
        has_same_stages = saved.get("placement") == self._plan.placement
        self._check_configuration(
            saved, self._configuration() if has_same_stages else ["version", "spec"]
        )
        if replicas is None or replicas.lossy is None:
            warn_of_lost_residuals()
        elif not has_same_stages:
            theirs = first["replicas"] or {}
            restart(replicas.lossy, [theirs] if "lossy" in theirs else [])
            warn_of_lost_residuals()
        elif 0 in dist.get_process_group_ranks(replicas.session.group.parent):
            replicas.session.load_state_dict(first["replicas"])  # The session warns.
        else:
            raise ArgumentError(
                "state: it belongs to rank 0, which has another part of this rank's stages; each "
                "rank loads what it saved"
            )
        for links in self._links:
            links.encoders = {}
        self._steps = first["steps"]

    def _check_configuration(self, saved: dict[str, Any], keys: Iterable[str]) -> None:
        own = self._configuration()
        for key in keys:
            if saved.get(key) != own[key]:
                raise ArgumentError(
                    f"state was saved with {key} {saved.get(key)!r}, this run has {own[key]!r}; "
                    "use the saved configuration, or skip load_state_dict to start without "
                    "residuals"
                )

    def _configuration(self) -> dict[str, Any]:
        plan = self._plan
        return {
            "version": 1,
            "spec": plan.settings.spec,
            "placement": plan.placement,
            "tied parameters": list(plan.tied),
            "frozen parameters": list(plan.frozen),
            "parameter count": len(plan.parameters),
            **{f"{name} of shape": list(p.shape) for name, p in plan.parameters.items()},
        }

    def _counters(self) -> list[Any]:
        return [x.counters for x in (*self._links, self._gradients.embedding) if x is not None]

    def _step(self, *args: Any, **kwargs: Any) -> Any:
        if self._grid.error is not None:
            raise TransportError(f"the pipeline has failed earlier: {self._grid.error}")
        schedule, gradients = self._schedule, self._gradients
        try:
            if not _compat.runs_backward(schedule):
                return self._plain_step(*args, **kwargs)
            divisor = _compat.micro_batches(schedule) if schedule.scale_grads else 1
            with gradients.accumulating(divisor):
                outputs = self._plain_step(*args, **kwargs)
                gradients.synchronize(self._steps)
        except BaseException as error:
            cause = self._grid.abort(error, f"step {self._steps}")
            if gradients.embedding is not None:
                gradients.embedding.abort(cause)
            gradients.close()
            if cause is error:
                raise
            raise cause from error
        self._steps += 1
        for counters in self._counters():
            counters.add_step()
        return outputs
