"""Finds layers that an update would leave with new weights and old running statistics."""

from __future__ import annotations

import re
from collections.abc import Collection

# Normalization layers have these names in PyTorch and Keras; spectral norm has a singular vector.
_STATISTIC = re.compile(r"(running|moving)_\w+|weight_u|_u")
_NO_WEIGHT = re.compile(rf"{_STATISTIC.pattern}|bias|beta|num_batches_tracked|weight_v|_v")
_LAYER_AND_LEAF = re.compile(r"(?:(.*)[./])?(.*)", re.DOTALL)


def _split(name: object) -> tuple[str, str]:
    found = _LAYER_AND_LEAF.findall(str(name))[0]
    return found[0], found[1]


def is_statistic(name: object) -> bool:
    return bool(_STATISTIC.fullmatch(_split(name)[1]))


def stale_statistics(updated: Collection[str], missing: Collection[str]) -> list[str]:
    """The missing statistics of layers whose weights are updated; adapters and biases have none."""
    statistics = [name for name in missing if is_statistic(name)]
    if not statistics:
        return []
    layers = {layer for layer, leaf in map(_split, updated) if not _NO_WEIGHT.fullmatch(leaf)}
    # If all weights are new, so are the inputs of normalization layers that have none themselves.
    if layers and all(_NO_WEIGHT.fullmatch(_split(name)[1]) for name in missing):
        return statistics
    return [name for name in statistics if _split(name)[0] in layers]
