"""Which specs each front end takes: what it needs, against what the specs declare."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from gradwire import _core
from gradwire.errors import ArgumentError
from gradwire.torch._config.spec import Spec, describe_spec

_EXACT = ("none", "lossless", "auto")
_UNCAST = (*_EXACT, "lossy")
_SHARDED = (*_UNCAST, "blockwise")
_ALL = (*_UNCAST, "cast")
_STATES = ("none", "shard", "tensor")
_KIND_NAMES = {"cast": "casts", "lossy": "lossy methods"}


@dataclass(frozen=True)
class FrontEnd:
    """What a front end needs of a spec."""

    operation: str  #: one of ``SpecInfo.operations``
    kinds: tuple[str, ...]  #: the values of ``SpecInfo.kind`` that it takes, and "cast"
    max_state: str = "tensor"  #: the largest ``SpecInfo.state`` that it has memory for
    needs_equal_results: bool = True
    advice: str = ""  #: ends every refusal


_MIXED_PRECISION = "To send a narrower dtype, set reduce_dtype in the MixedPrecisionPolicy"

FRONT_ENDS = {
    "DDP": FrontEnd("all-reduce", (*_ALL, "blockwise"), needs_equal_results=False),
    "FSDP1": FrontEnd("reduce-scatter", _EXACT, advice=_MIXED_PRECISION),
    "FSDP2": FrontEnd("reduce-scatter", _SHARDED, max_state="shard", advice=_MIXED_PRECISION),
    # FSDP2 with replicas. The hop between them reduces a shard, so that is the whole tensor here.
    "HSDP": FrontEnd("all-reduce", _SHARDED, needs_equal_results=False, advice=_MIXED_PRECISION),
    "ShardedOptimizer": FrontEnd("reduce-scatter", ("none", "lossless", "lossy")),
    "backend": FrontEnd(
        "all-gather",
        ("lossless",),
        advice="A backend cannot tell gradients from other tensors, but attach(model, spec) can",
    ),
    "DiLoCo": FrontEnd("all-reduce", _ALL, advice="To communicate less often, raise sync_every"),
    "gossip": FrontEnd("neighbor exchange", _ALL),
    "pipeline": FrontEnd("stage transfer", _ALL),
}


def check_support(spec: Spec | str, front_end: str, rules: Iterable[str] = ()) -> None:
    """Raise ArgumentError, naming alternatives, unless a front end takes a spec.

    front_end: a key of ``FRONT_ENDS``. rules: the specs of the rules, which are checked too.
    """
    needs = FRONT_ENDS[front_end]
    for text in (spec.text if isinstance(spec, Spec) else spec, *rules):
        info = describe_spec(text)
        if reason := _obstacle(info, needs):
            others = [name for name, other in FRONT_ENDS.items() if not _obstacle(info, other)]
            sentences = [
                f"spec {text!r} cannot be used with {front_end}: {reason}",
                f"{front_end} takes {', '.join(_names_for(needs))}",
                f"This spec works with {', '.join(others)}" if others else "",
                needs.advice,
            ]
            raise ArgumentError(". ".join(filter(None, sentences)))


def is_supported(spec: str, front_end: str) -> bool:
    """Tell whether a front end takes a spec. Raises ArgumentError for an invalid spec."""
    return not _obstacle(describe_spec(spec), FRONT_ENDS[front_end])


def _obstacle(info: _core.SpecInfo, needs: FrontEnd) -> str:
    """Why a spec does not meet the needs, or nothing."""
    if needs.operation not in info.operations:
        return f"it has no {needs.operation}"
    for kind in ("cast", info.kind) if info.cast else (info.kind,):
        if kind not in needs.kinds:
            return f"there is no support for {_KIND_NAMES.get(kind, repr(kind))}"
    if needs.needs_equal_results and not info.has_equal_results:
        return "it gives each rank a different mean, so the weights would drift apart"
    if _STATES.index(info.state) > _STATES.index(needs.max_state):
        return (
            f"it keeps {info.state_bytes} bytes per element of the whole model on every rank for "
            "error feedback, which sharding is meant to avoid"
        )
    return ""


def _names_for(needs: FrontEnd) -> list[str]:
    return [name for name, _ in _core.specs() if not _obstacle(describe_spec(name), needs)]
