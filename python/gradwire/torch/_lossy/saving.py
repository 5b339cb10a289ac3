"""Saves and loads the state of one rank's lossy method."""

from __future__ import annotations

import base64
import math
from collections.abc import Container, Iterable, Mapping
from types import MappingProxyType
from typing import Any, NamedTuple

import numpy as np
import torch

from gradwire import _core
from gradwire.errors import ArgumentError
from gradwire.torch._lossy.facts import fingerprint
from gradwire.torch._lossy.local_group import is_coder
from gradwire.torch._lossy.means import LossyMeans
from gradwire.torch._lossy.tensors import Shapes


class Details(NamedTuple):
    """What a checkpoint holds beside the method's own bytes; see ``save_details``."""

    coders: Mapping[str, int] = MappingProxyType({})
    slices: int = 1
    training: bytes = b""
    trained: frozenset[str] = frozenset()  #: These have state, also if they are frozen now.
    #: The state has arrays only for the rank at this position of a node. None: it may have any.
    position: int | None = None

    @classmethod
    def of(cls, saved: Mapping[str, Any]) -> Details:
        return cls(
            coders={name: int(coder) for name, coder in saved.get("coders", {}).items()},
            slices=int(saved.get("slices", 1)),
            training=base64.b64decode(saved.get("training", "")),
            trained=frozenset(saved.get("trained", ())),
            position=saved.get("position"),
        )


def save(means: LossyMeans) -> dict[str, torch.Tensor]:
    """Return the state and that of a network in training, as tensors of bytes."""
    parts = {"lossy": torch.from_numpy(_bytes_of(means.state))}
    if training := means.extension.save():
        parts["training"] = torch.frombuffer(bytearray(training), dtype=torch.uint8)
    return parts


def save_details(means: LossyMeans) -> dict[str, Any]:
    """Return plain values, for ``Details``. "method" tells other specs and rules apart."""
    group = means.tensors.local_group
    details = {
        "method": identity(means),
        "training": base64.b64encode(means.extension.save()).decode(),
        "trained": means.tensors.trained() if means.has_state else [],
    }
    if means.tensors.omits_foreign:
        details["position"] = means.tensors.position
    return details | (group.save() if group else {})


def saved_bound(
    means: LossyMeans, parameters: Mapping[str, torch.Tensor], without_momentum: Container[str]
) -> int:
    """The largest size of the part "lossy" in any step, until further layers are trained."""
    tensors = means.tensors
    tensors.note_trained(name for name, p in parameters.items() if p.requires_grad)
    rows = tensors.sliced_rows() if tensors.omits_foreign else {}
    saved = []
    for name, shape, is_exact in map(tensors.describe, tensors.trained()):
        if tensors.is_omitted(name):  # Only its name and shape are saved.
            saved.append((name, (0,) * len(shape), is_exact))
        else:
            saved.append((name, (rows[name][1], *shape[1:]) if name in rows else shape, is_exact))
    absent = sum(
        math.prod(tensor[1])
        for tensor in saved
        if tensor[0] in without_momentum and not means.state.uncompressed_values(tensor)
    )
    return means.state.saved_bound(saved) - 4 * absent + means.extension.saved_bound()


def load(means: LossyMeans, parts: dict[str, np.ndarray], details: Details | None = None) -> None:
    """Raises ArgumentError for a state of another method, rank, world or shape."""
    group = means.tensors.local_group
    details = details or Details()
    data = parts["lossy"]
    if group is not None:
        group.check(details.coders, details.slices)
    if means.tensors.omits_foreign and details.position != means.tensors.position:
        data = _without_foreign(means, data, details)
    if group is not None and group.moves(details.coders, details.slices):
        # The tensors may get other shapes. A trial comes first, so that an error loses nothing.
        _core.LossyState(means.state.spec, *means.place).load(data)
        means.buckets.close()
        means.state.forget_tensors()
        group.resume(details.coders, details.slices)
    means.state.load(data)
    # Loaded tensors are bytes on the heap at first, which a data loader's workers would keep.
    # The bytes are freed in the reverse order of their allocation, so that the heap can shrink.
    for name in sorted(means.tensors.shapes(), reverse=True):
        _unpack(means.state, name)
    means.shared.is_unchecked = not means.is_stateless
    means.tensors.note_trained(details.trained)
    means.extension.load(details.training or bytes(parts.get("training", b"")))


def select_tensors(saved: np.ndarray, names: Iterable[str]) -> np.ndarray:
    """Return a saved state with only these tensors."""
    whole = _core.open_state(saved)
    selected = _core.open_state(np.frombuffer(whole.without_tensors(saved), np.uint8))
    for name in names:
        _unpack(whole, name)
        selected.copy_tensor(whole, name)
    whole.forget_tensors()
    return _bytes_of(selected)


def _without_foreign(means: LossyMeans, saved: np.ndarray, details: Details) -> np.ndarray:
    """Drop the zeros that releases up to 0.8 saved for the tensors of a node's other ranks."""
    shapes, position = means.tensors.shapes(), means.tensors.position
    own = {n for n in shapes if is_coder(details.coders.get(n, 0), details.slices, position)}
    if own and details.position is not None:
        raise ArgumentError(
            f"state: it belongs to local rank {details.position} of a node, and this is local rank "
            f"{position}"
        )
    foreign = {name: shape for name, shape in shapes.items() if name not in own}
    if not foreign or _omits(means, saved, foreign):
        return saved
    return select_tensors(saved, own)


def _omits(means: LossyMeans, saved: np.ndarray, shapes: Shapes) -> bool:
    """Tell whether a saved state takes all these tensors for exact ones."""
    trial = _core.LossyState(means.state.spec, *means.place)
    for name, shape in shapes.items():
        trial.add_tensor((name, shape, True))
    try:
        trial.load(saved)
    except ArgumentError:
        return False
    return True


def _unpack(state: _core.LossyState, name: str) -> None:
    """A loaded tensor gets its arrays at the first access. This one creates no further array."""
    state.array(name, _core.LossyArray.momentum)


def _bytes_of(state: _core.LossyState) -> np.ndarray:
    output = np.empty(state.saved_size, np.uint8)
    state.save_into(output)
    return output


def identity(means: LossyMeans, spec: str | None = None) -> int:
    """spec: that of a saved state, in place of the one that this state saves."""
    described = map(means.tensors.describe, means.tensors.shapes())
    exempt = sorted(name for name, _, is_exempt in described if is_exempt)
    return fingerprint(repr((spec or _core.spec_in_use(means.state), exempt)))[0]


def has_identity(means: LossyMeans, saved: np.ndarray, saved_identity: int) -> bool:
    """Tell whether a state has this spec and these rules, however its release has spelled them."""
    if saved_identity == identity(means):
        return True
    spec, defaults = _core.saved_spec(saved)
    # Up to 0.17, a run that had resumed a state of 0.1.0 took the identity of another spelling.
    is_known = defaults == _core.Defaults.plain or saved_identity == identity(means, spec)
    return is_known and _core.resumes(means.state.spec, spec, defaults)


def is_same_spec(means: LossyMeans, saved: np.ndarray) -> bool:
    """Tell it from the bytes of any rank's state."""
    outline = means.state.without_tensors(saved)
    try:
        _core.LossyState(means.state.spec, *means.place).load(outline)
    except ArgumentError:
        return False
    return True
