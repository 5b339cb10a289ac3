"""Differences between a trainer's model and a server's: wrapper prefixes and float types."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gradwire._tensors.arrays import RawTensor
from gradwire.dtypes import numpy_dtype
from gradwire.errors import ArgumentError

FLOATS = ("f64", "f32", "f16", "bf16")

_BLOCK_ELEMENTS = 1 << 16
_MOST_ERROR = 2.0**-7  # relative; twice what rounding to bfloat16 can cost
_WAIVE = "; if it is no scale or optimizer state, pass exact={NAME: False}"

# Added at any depth by torch.compile, activation checkpointing and FSDP1. DDP's "module" is also
# an ordinary attribute name, so it needs more care.
_WRAPPERS = ("_orig_mod", "_checkpoint_wrapped_module", "_fsdp_wrapped_module")


def cast(raw: RawTensor, dtype: str, *, needs_range: bool) -> RawTensor:
    """Round to nearest even, like ``Tensor.to``; the result is ``raw`` or a copy.

    Raises ArgumentError if a finite value becomes infinite, or with ``needs_range`` underflows.
    """
    if raw.dtype == dtype:
        return raw
    import ml_dtypes  # It is slow to import.

    values = raw.data.view(numpy_dtype(raw.dtype))
    result = np.empty(values.size, numpy_dtype(dtype))
    finfo: Any = ml_dtypes.finfo
    own, new = finfo(values.dtype), finfo(result.dtype)
    may_overflow = float(own.max) > float(new.max)
    may_underflow = float(own.tiny) < float(new.tiny) and needs_range
    with np.errstate(all="ignore"):
        for at in range(0, values.size, _BLOCK_ELEMENTS):
            old, rounded = values[at : at + _BLOCK_ELEMENTS], result[at : at + _BLOCK_ELEMENTS]
            rounded[...] = old.astype(np.float32, copy=False)
            if may_overflow and _has_infinity(rounded, float(new.max)):
                # Attention masks use the extreme value in place of infinity.
                _refuse(np.isinf(rounded) & (np.abs(old) < own.max), old, rounded)
            if may_underflow:
                exact = old.astype(np.float64)
                is_off = np.abs(rounded.astype(np.float64) - exact) > np.abs(exact) * _MOST_ERROR
                _refuse(
                    is_off & np.isfinite(rounded) & (np.abs(old) >= own.tiny), old, rounded, _WAIVE
                )
    return RawTensor(result.view(np.uint8), dtype, raw.shape)


def _has_infinity(values: NDArray[Any], largest: float) -> bool:
    """Or NaN. Compares bits, as NumPy has no fast arithmetic on 16-bit floats."""
    bits = values.view(f"u{values.itemsize}")
    magnitudes = bits & (np.iinfo(bits.dtype).max >> 1)
    return bool(magnitudes.max() > np.array(largest, values.dtype).view(bits.dtype))


def _refuse(
    is_lost: NDArray[np.bool_], old: NDArray[Any], rounded: NDArray[Any], advice: str = ""
) -> None:
    if is_lost.any():
        at = int(is_lost.argmax())
        raise ArgumentError(
            f"{float(old[at]):g} is out of range for {rounded.dtype} and would become "
            f"{float(rounded[at]):g}; use a dtype with more range, such as bfloat16 for float32, "
            f"or cast the tensors yourself{advice}"
        )


def unwrapped(state: Mapping[Any, Any]) -> Mapping[Any, Any]:
    """Remove wrapper prefixes from the keys of every state_dict in ``state``."""
    if not state or not all(isinstance(key, str) for key in state):
        return state
    names = [_without(key, _WRAPPERS) for key in state]
    while all(name.startswith("module.") for name in names):
        names = [name.removeprefix("module.") for name in names]
    result = {}
    for name, value in zip(names, state.values(), strict=True):
        if name in result:
            raise ArgumentError(f"unwrap=True gives two tensors the name {name!r}")
        result[name] = unwrapped(value) if isinstance(value, Mapping) else value
    return result


def match(names: Collection[str], held: Collection[str]) -> dict[str, str]:
    """Find the held name for each name: itself, or unambiguously without prefixes.

    Names without any match are left out.
    """
    found = {name: name for name in names if name in held}
    missing = _by_bare_name([name for name in names if name not in held])
    spare = _by_bare_name(set(held) - set(names) if missing else ())
    for bare, (name, *others) in missing.items():
        if not spare[bare]:
            continue
        if others or len(spare[bare]) > 1:
            raise ArgumentError(
                f"tensor {name!r}: the version has it, but the target has no tensor of this name, "
                "and no unique match without wrapper prefixes; pass rename= to WeightSubscriber"
            )
        found[name] = spare[bare][0]
    return found


def _by_bare_name(names: Collection[str]) -> dict[str, list[str]]:
    groups = defaultdict(list)
    for name in names:
        groups[_without(str(name), (*_WRAPPERS, "module"))].append(name)
    return groups


def _without(name: str, wrappers: Collection[str]) -> str:
    *modules, leaf = name.split(".")
    return ".".join([*(part for part in modules if part not in wrappers), leaf])
