"""The ``_metadata`` of a flat ``state_dict``, as text (docs/spec/store-format.md).

PyTorch keeps each module's version there. Without it, ``load_state_dict`` takes the state for that
of the oldest version. It is stored as safetensors metadata, so that the file has no extra tensor.
"""

from __future__ import annotations

import json
from collections import OrderedDict
from collections.abc import Mapping
from typing import Any

from gradwire.errors import CorruptError

KEY = "gradwire:module_versions"


def encode(metadata: Mapping[Any, Any]) -> str | None:
    """Return None if JSON cannot hold it exactly."""
    try:
        short = {name: _shortened(entry) for name, entry in metadata.items()}
        text = json.dumps(short, separators=(",", ":"))
        return text if _parse(text) == dict(metadata) else None
    except (AttributeError, TypeError, ValueError, RecursionError):
        return None


def attach(text: str, state: dict[str, Any]) -> dict[str, Any]:
    """Give the state what ``encode`` has returned, unless that is empty."""
    if not text:
        return state
    state = OrderedDict(state)
    try:
        vars(state)["_metadata"] = OrderedDict(_parse(text))
    except (AttributeError, ValueError, RecursionError) as error:
        raise CorruptError(f"the metadata {KEY!r} is invalid: {error!r}") from None
    return state


def _shortened(entry: Mapping[Any, Any]) -> Any:
    return entry["version"] if list(entry) == ["version"] else entry


def _parse(text: str) -> dict[str, Any]:
    entries = json.loads(text).items()
    return {name: x if isinstance(x, dict) else {"version": x} for name, x in entries}
