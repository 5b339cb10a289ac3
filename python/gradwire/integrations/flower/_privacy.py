"""Refuses lossy coding where it would undo the clipping for central differential privacy.

The server scales its noise to the norm at which the clients clip their updates. A lossy method
runs after that clipping, and its rounding and residual can lengthen an update several times.
Clipping on the server sees the decoded update, and local noise is added before the coding, so
those two keep their guarantees.
"""

from __future__ import annotations

from typing import Any

from flwr.serverapp.strategy import (
    DifferentialPrivacyClientSideAdaptiveClipping,
    DifferentialPrivacyClientSideFixedClipping,
)

from gradwire import _core
from gradwire.errors import ArgumentError

_CLIPPING = (
    DifferentialPrivacyClientSideFixedClipping,
    DifferentialPrivacyClientSideAdaptiveClipping,
)
_NORM_KEY = "clipping_norm"  # from which Flower's clipping mods take their bound


def check_strategy(strategy: Any, spec: str) -> None:
    """Raise ArgumentError for a lossy spec directly around a strategy whose clients clip."""
    if isinstance(strategy, _CLIPPING) and _core.is_lossy_method(spec):
        raise _refusal(spec, type(strategy).__name__)


def check_training_message(content: Any, spec: str) -> None:
    """The same for any order of wrappers, by the bound that the clients are sent."""
    has_bound = any(_NORM_KEY in config for config in content.config_records.values())
    if has_bound and _core.is_lossy_method(spec):
        raise _refusal(spec, f"the config's {_NORM_KEY!r}")


def _refusal(spec: str, source: str) -> ArgumentError:
    return ArgumentError(
        f"{source} makes the clients clip their updates for differential privacy, and the lossy "
        f"spec {spec!r} would then lengthen them beyond that bound. Use 'lossless', or put "
        "GradwireStrategy around a strategy that clips on the server"
    )
