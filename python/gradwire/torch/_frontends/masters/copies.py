"""Master weights: copies of parameters that an optimizer steps and then writes over them.

A change to a parameter alone is undone by such an optimizer's next step, so DiLoCo and gossip read
and write the masters too. They are recognized by their values, because every library has its own
name for them.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch

from gradwire.torch._compat import values_of

#: The tensors that hold a parameter's values: the most precise one first, the parameter last.
Copies = list[Any]


def follows_parameters(optimizer: Any) -> bool:
    """Tell whether an optimizer is known to continue from whatever its parameters hold."""
    return type(optimizer).__module__.startswith(("torch.", "gradwire.torch._frontends.zero."))


def copies_of[Key](optimizer: Any, parameters: Mapping[Key, Any]) -> dict[Key, Copies]:
    """Find the masters in ``optimizer.state``. Call it before changing the parameters."""
    states = {} if follows_parameters(optimizer) else optimizer.state
    equal = {key: _equal_state(p, states.get(p)) for key, p in parameters.items()}
    # A constant tensor proves nothing: an unused bias and its momentum are both zero.
    names = {
        name
        for found in equal.values()
        for name, values in found.items()
        if "master" in str(name) or values.min() != values.max()
    }
    copies = {}
    for key, p in parameters.items():
        masters = [values for name, values in equal[key].items() if name in names]
        copies[key] = [*sorted(masters, key=lambda m: -m.element_size()), values_of(p)]
    return copies


def assign(copies: Copies, values: Any) -> None:
    """Set all copies, so that the parameter is exactly its rounded master."""
    copies[0].copy_(values)
    for tensor in copies[1:]:
        tensor.copy_(copies[0])


def _equal_state(parameter: Any, state: object) -> dict[Any, Any]:
    """The tensors of a parameter's state that round to its values."""
    if not isinstance(state, Mapping):
        return {}
    own, found = values_of(parameter), {}
    for name, tensor in state.items():
        if isinstance(tensor, torch.Tensor) and tensor.shape == parameter.shape and own.numel():
            values = values_of(tensor)
            is_plain = type(values) is torch.Tensor and values.layout == torch.strided
            is_wide = values.is_floating_point() and values.element_size() >= own.element_size()
            if is_plain and is_wide and torch.equal(values.to(own), own):
                found[name] = values
    return found
