"""Nested state, such as an optimizer's, as named tensors plus a JSON description of the rest.

The description is specified in docs/spec/store-format.md. Nothing is pickled.
"""

from __future__ import annotations

import importlib
import json
from collections import Counter, OrderedDict
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np

from gradwire._tensors.arrays import raw_tensor
from gradwire.dtypes import numpy_dtype, parse_dtype
from gradwire.errors import ArgumentError, CorruptError

STRUCTURE = "gradwire:structure"

#: Values that make a mapping nested. Numbers and bytes alone do not: they count as tensors then.
NESTING = (Mapping, list, tuple, set, str, type(None))

_MAPPINGS: dict[str, Any] = {"Counter": Counter, "OrderedDict": OrderedDict, "dict": dict}
_SEQUENCES: dict[str, Any] = {"list": list, "tuple": tuple, "set": set}


def has_state_dict(state: Any) -> bool:
    return not isinstance(state, Mapping) and callable(getattr(state, "state_dict", None))


def state_of(state: Any) -> Mapping[Any, Any]:
    """A mapping itself, or the ``state_dict()`` of a module or optimizer."""
    found = state.state_dict() if has_state_dict(state) else state
    if not isinstance(found, Mapping):
        kind = type(state).__name__
        raise ArgumentError(f"tensors must be a mapping or have a state_dict(), got {kind}")
    return found


def is_nested(state: Mapping[Any, Any]) -> bool:
    kinds = set(map(type, state.values()))
    return any(issubclass(kind, NESTING) for kind in kinds) or shadows_structure(state)


def shadows_structure(state: Mapping[Any, Any]) -> bool:
    """Whether a tensor has the name STRUCTURE without being one, so that only ``flatten`` keeps it.

    A real one is among the tensors of an opened archive, which may be saved again.
    """
    if STRUCTURE not in iter(state):
        return False
    try:
        parse(state[STRUCTURE], dict.fromkeys(state).__getitem__)
    except CorruptError:
        return True
    return False


def has_numbers(state: Mapping[Any, Any]) -> bool:
    """An object such as a GradScaler needs its numbers back as numbers, not as arrays."""
    return any(isinstance(x, int | float) for x in state.values())


def flatten(state: Mapping[Any, Any]) -> dict[str, Any]:
    """Name each tensor by its path, and add the STRUCTURE entry.

    Objects of unknown types pass as tensors, so that converting them reports their path.
    """
    tensors: dict[str, Any] = {STRUCTURE: None}

    def encode(value: Any, *path: Any) -> Any:
        if isinstance(value, np.number | np.bool_):
            return ["numpy", [parse_dtype(value.dtype), value.tobytes().hex()]]
        if value is None or isinstance(value, int | str):
            return value
        if isinstance(value, float):
            return ["float", value.hex()]
        if isinstance(value, bytes):
            return ["bytes", value.hex()]
        if isinstance(value, Mapping):
            tag = next((tag for tag, kind in _MAPPINGS.items() if isinstance(value, kind)), "dict")
            node = [tag, [[encode(k, *path), encode(v, *path, k)] for k, v in value.items()]]
            if tag == "OrderedDict" and (metadata := getattr(value, "_metadata", None)):
                return ["state_dict", [node, encode(metadata, *path, "_metadata")]]
            return node
        for tag, kind in _SEQUENCES.items():
            if isinstance(value, kind):
                return [tag, [encode(item, *path, i) for i, item in enumerate(value)]]
        if type(value).__module__ == "torch" and type(value).__name__ in ("dtype", "device"):
            return [type(value).__name__, str(value).removeprefix("torch.")]
        name = ".".join(map(str, path))
        while name in tensors:  # {"a.b": x, "a": {"b": y}}
            name += "~"
        tensors[name] = value
        return ["tensor", name]

    try:
        text = json.dumps(encode(state), separators=(",", ":"))
    except RecursionError:
        raise ArgumentError("the state is nested too deeply, or contains itself") from None
    tensors[STRUCTURE] = np.frombuffer(text.encode(), np.uint8)
    return tensors


def unflatten(tensors: dict[str, Any]) -> dict[Any, Any]:
    """Undo ``flatten``; tensors without a STRUCTURE entry are returned as they are."""
    if STRUCTURE not in tensors:
        return tensors
    unlisted = {name: x for name, x in tensors.items() if name != STRUCTURE}

    def take(name: str) -> Any:
        unlisted.pop(name, None)
        return tensors[name]

    state = parse(tensors[STRUCTURE], take)
    for name, tensor in unlisted.items():  # added to the archive afterwards
        if name in state:
            raise CorruptError(f"tensor {name!r} has the name of a value in {STRUCTURE!r}")
        state[name] = tensor
    return state


def parse(structure: Any, tensor: Callable[[str], Any]) -> dict[Any, Any]:
    """Build the state that a STRUCTURE entry describes, with ``tensor(name)`` for each tensor."""
    leaves: dict[str, Callable[[Any], Any]] = {
        "tensor": tensor,
        "float": float.fromhex,
        "bytes": bytes.fromhex,
        "numpy": lambda pair: np.frombuffer(bytes.fromhex(pair[1]), numpy_dtype(pair[0]))[0],
        "dtype": _torch_dtype,
        "device": lambda name: importlib.import_module("torch").device(name),
    }

    def decode(node: Any) -> Any:
        if not isinstance(node, list):
            return node
        tag, content = node
        if tag == "state_dict":  # without _metadata, load_state_dict migrates from version 1
            mapping, metadata = map(decode, content)
            vars(mapping)["_metadata"] = metadata
            return mapping
        if tag in _MAPPINGS:
            return _MAPPINGS[tag]({decode(key): decode(value) for key, value in content})
        return _SEQUENCES[tag](map(decode, content)) if tag in _SEQUENCES else leaves[tag](content)

    try:
        state = decode(json.loads(raw_tensor(structure).data.tobytes()))
    except (ValueError, TypeError, LookupError, OverflowError, RuntimeError) as error:
        raise CorruptError(f"tensor {STRUCTURE!r} is invalid: {error!r}") from None
    if not isinstance(state, dict):
        raise CorruptError(f"tensor {STRUCTURE!r} does not describe a mapping")
    return state


def _torch_dtype(name: str) -> Any:
    torch = importlib.import_module("torch")
    if not isinstance(dtype := vars(torch)[name], torch.dtype):
        raise KeyError(name)
    return dtype
