"""The lossy state in a sharded model's checkpoint.

torch.distributed.checkpoint keeps one rank's copy of every key, so each rank's state lies under a
key of its own, in a tuple, which it does not look into.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import Any

import torch.distributed as dist

from gradwire.errors import ArgumentError
from gradwire.torch._config.options import Options
from gradwire.torch._fsdp.lossy import LossyHop

_logger = logging.getLogger("gradwire.torch")


def save_hops(hops: Sequence[LossyHop]) -> dict[str, Any]:
    own = {"mesh": _mesh(hops), "hops": [hop.session.state_dict() for hop in hops]}
    return {"lossy": {str(dist.get_rank()): (own,)}} if hops else {}


def load_hops(hops: Sequence[LossyHop], options: Options, state: dict[str, Any]) -> None:
    saved = state.get("lossy")
    if saved and options.is_disabled:
        _logger.warning("GRADWIRE_DISABLE: the residuals of %s are dropped", state.get("spec"))
    elif bool(saved) != bool(hops):
        raise ArgumentError(
            f"state: it is of {state.get('spec')!r}, this run's spec is {options.spec.text!r}; "
            "resume with the saved spec and rules, or skip load_state_dict to start without "
            "residuals"
        )
    elif saved:
        (own,) = saved.get(str(dist.get_rank()), ({},))
        if own.get("mesh") != _mesh(hops):
            raise ArgumentError("state: it was saved by another rank, or on another mesh")
        for hop, entry in zip(hops, own["hops"], strict=True):
            hop.session.load_state_dict(entry)


def _mesh(hops: Sequence[LossyHop]) -> list[list[int]]:
    groups = [dist.get_process_group_ranks(hop.session.group.parent) for hop in hops]
    return [[dist.get_world_size()], *groups]
