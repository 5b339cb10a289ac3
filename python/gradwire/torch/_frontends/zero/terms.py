"""What a call makes of a rank's own gradients: a weighted sum of them, or something else.

Only such a sum commutes with the mean over ranks, and only if all ranks use the same weights.
"""

from __future__ import annotations

import math
import numbers
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

import torch

from gradwire.torch._lossy.readback import Readback

#: These are linear in their first argument, and take at most a dtype or shape from the others.
_LINEAR = {
    *("clone", "contiguous", "detach", "data", "cpu", "cuda", "pin_memory", "coalesce", "to_dense"),
    *("to", "type", "type_as", "float", "double", "half", "bfloat16", "view_as", "expand_as"),
    *("reshape", "reshape_as", "flatten", "ravel", "cat", "concat", "stack", "sum", "mean"),
    "flatten_dense_tensors",
}
_SYNONYMS = {
    **dict.fromkeys(("divide", "true_divide", "truediv"), "div"),
    **{"multiply": "mul", "subtract": "sub", "negative": "neg", "fill": "copy", "clip": "clamp"},
}


class Terms(NamedTuple):
    weights: tuple[float, ...] = (1.0,)  #: of each backward pass or addend, the newest first
    is_edited: Any = False  #: It is no such sum. A tensor, if only a device knows.
    is_mixed: bool = False  #: It also holds values that no call has derived from a gradient.

    def times(self, factor: float) -> Terms:
        weights = tuple(weight * factor for weight in self.weights)
        return self._replace(weights=weights) if factor else CLEARED

    def plus(self, newer: Terms) -> Terms:
        is_edited = self.is_edited | newer.is_edited
        return Terms(newer.weights + self.weights, is_edited, self.is_mixed or newer.is_mixed)


CLEARED, EDITED, FOREIGN = Terms(()), Terms(is_edited=True), Terms(is_mixed=True)
#: Returns None for anything that does not come from this rank's gradients.
Lookup = Callable[[Any], Terms | None]


def derive(
    name: str, operands: Sequence[Any], options: dict[str, Any], own: Lookup
) -> Terms | None:
    """Return the terms of a call's result, or None if the gradients have no part in it.

    name: without underscores around it. Some operand or option must come from the gradients.
    """
    name = _SYNONYMS.get(name, name)
    if name.endswith("_like") or name.startswith("new_") or name == "grad":
        return None

    def addend(value: Any) -> Terms:
        return own(value) or (CLEARED if _is_constant(value, 0) else FOREIGN)

    def scaled(terms: Terms | None, factor: Any, power: int = 1) -> Terms:
        if terms is None or own(factor) or (number := _number(factor)) is None:
            return EDITED
        return terms.times(number if power == 1 else 1 / number if number else math.inf)

    match name, *operands:
        case _, first, *_ if name in _LINEAR:
            parts = [own(one) for one in (first if isinstance(first, list | tuple) else [first])]
            return _total(part or FOREIGN for part in parts) if any(parts) else None
        case "zero", _:
            return CLEARED
        case "copy", _, source, *_:
            return addend(source)
        case "neg", first:
            return scaled(own(first), -1)
        case "mul", first, second:
            return scaled(terms, second) if (terms := own(first)) else scaled(own(second), first)
        case "div", first, second if not options.get("rounding_mode"):
            if _is_constant(first, math.inf) or _is_constant(second, math.inf):
                return None  # as in clipping to an infinite norm
            return scaled(own(first), second, -1)
        case "add" | "sub", first, second:
            terms = scaled(addend(second), options.get("alpha", 1))
            return addend(first).plus(terms.times(-1 if name == "sub" else 1))
        case "lerp", first, second, numbers.Real() as weight:
            return scaled(addend(first), 1 - weight).plus(scaled(addend(second), weight))
        case "clamp" | "clamp_min" | "clamp_max", first, *limits:
            given: list[Any] = [None, *limits] if name == "clamp_max" else limits
            low, high = [*given, None, None][:2]
            pairs = (options.get("min", low), -math.inf), (options.get("max", high), math.inf)
            if all(limit is None or _is_constant(limit, idle) for limit, idle in pairs):
                return own(first)
    return EDITED


def _total(parts: Iterable[Terms]) -> Terms:
    total = CLEARED
    for part in parts:
        total = total.plus(part)
    return total


def _is_constant(value: Any, constant: float) -> bool:
    return isinstance(value, numbers.Real) and float(value) == constant


def _number(value: Any) -> float | None:
    if not torch.is_tensor(value):
        return float(value) if isinstance(value, numbers.Real) else None
    if value.numel() != 1:
        return None
    return float(value.item() if value.is_cpu else Readback({0: value.detach()}).numbers()[0])
