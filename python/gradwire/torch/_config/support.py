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
_KIND_NAMES = {"cast": "casts", "lossy": "lossy methods"}


@dataclass(frozen=True)
class FrontEnd:
    """What a front end needs of a spec."""

    operation: str  #: one of ``SpecInfo.operations``
    kinds: tuple[str, ...]  #: the values of ``SpecInfo.kind`` that it takes, and "cast"
    needs_equal_results: bool = True
    advice: str = ""  #: ends every refusal


_MIXED_PRECISION = "To send a narrower dtype, set reduce_dtype in the MixedPrecisionPolicy"

FRONT_ENDS = {
    "DDP": FrontEnd("all-reduce", (*_ALL, "blockwise"), needs_equal_results=False),
    "FSDP1": FrontEnd("reduce-scatter", _EXACT, advice=_MIXED_PRECISION),
    "FSDP2": FrontEnd("all-reduce", _SHARDED, advice=_MIXED_PRECISION),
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


def can_scatter(specs: Iterable[Spec]) -> bool:
    """Tell whether all specs have a reduce-scatter that keeps no state of whole tensors."""
    infos = [describe_spec(spec.text) for spec in specs]
    return all("reduce-scatter" in info.operations and info.state != "tensor" for info in infos)


def _obstacle(info: _core.SpecInfo, needs: FrontEnd) -> str:
    """Why a spec does not meet the needs, or nothing."""
    if needs.operation not in info.operations:
        return f"it has no {needs.operation}"
    for kind in ("cast", info.kind) if info.cast else (info.kind,):
        if kind not in needs.kinds:
            return f"there is no support for {_KIND_NAMES.get(kind, repr(kind))}"
    if needs.needs_equal_results and not info.has_equal_results:
        return "it gives each rank a different mean, so the weights would drift apart"
    return ""


def _names_for(needs: FrontEnd) -> list[str]:
    return [name for name, _ in _core.specs() if not _obstacle(describe_spec(name), needs)]
