"""Whether an optimizer steps each element for itself, whatever else is in its tensor.

In: the class of an optimizer and its options. Out: its per-element state keys, or an error.
Assumes: it shows in a few steps of a small matrix.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch

from gradwire.errors import ArgumentError
from gradwire.torch._frontends.zero.optimizer_state import is_run

_STEPS = 3
_ROWS, _COLUMNS = 8, 32


def check_elementwise(optim_class: Any, options: dict[str, Any], group: dict[str, Any]) -> set[str]:
    """Step a matrix whole and in two parts, and compare the bits; return the per-element keys.

    options: of the class; group: parameters with options of their own. Raises ArgumentError for
    options that the class refuses, and for one that looks at whole tensors (Adafactor, Muon, LAMB),
    needs a closure (LBFGS) or draws random numbers.
    """
    random = torch.Generator().manual_seed(1)
    values = torch.randn(
        1 + _STEPS, _ROWS, _COLUMNS, generator=random, dtype=torch.float32, device="cpu"
    )
    values[1:, : _ROWS // 2] *= 0.01  # so that parts have other norms than the whole
    start, *gradients = values.to(group["params"][0].device if group["params"] else "cpu")

    def make(tensors: Sequence[Any]) -> Any:
        return optim_class([{**group, "params": tensors}], **options)

    # The user's random numbers stay what they would be.
    with torch.random.fork_rng(devices=[]), torch.no_grad():
        try:
            make([start.clone()])
        except Exception as error:
            raise ArgumentError(f"{optim_class.__name__}: {error}") from error
        try:
            whole, keys = _stepped(make, [start], gradients)
            parts, _ = _stepped(make, start.view(2, -1), gradients)
        except Exception as error:
            reason = f"{type(error).__name__}: {error}"
            raise ArgumentError(_refusal(optim_class, reason)) from error
    if not torch.equal(whole.view(torch.int32), parts.view(torch.int32)):
        raise ArgumentError(_refusal(optim_class, "a shard is updated differently from the whole"))
    return keys


def _stepped(
    make: Callable[[Sequence[Any]], Any], parts: Sequence[Any], gradients: Sequence[Any]
) -> tuple[Any, set[str]]:
    """All elements after some steps, in one run, and the keys of the per-element state."""
    tensors = [part.clone() for part in parts]
    optimizer = make(tensors)
    for gradient in gradients:
        for tensor, part in zip(tensors, gradient.view(len(tensors), -1), strict=True):
            tensor.grad = part.view(tensor.shape).clone()
        optimizer.step()
    keys = {key for key, value in optimizer.state[tensors[0]].items() if is_run(value)}
    return torch.cat([tensor.view(-1) for tensor in tensors]), keys


def _refusal(optim_class: Any, reason: str) -> str:
    return (
        f"{optim_class.__name__} cannot be sharded: each rank has a part of every parameter, so an "
        f"optimizer must be elementwise, like SGD and Adam; {reason}. To shard its state, use "
        "fully_shard, or DistributedDataParallel with ZeroRedundancyOptimizer, and then "
        "attach(model, spec)"
    )
