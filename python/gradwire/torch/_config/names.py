"""Names of parameters, under which lossy methods keep what is not sent.

In: a model's parameters as ``describe`` tells them. Out: the name of each. Assumes: names last over
restarts; a tied parameter goes by its first one.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

from gradwire.errors import ArgumentError
from gradwire.torch._config.roles import Described


class Names:
    """The name of each parameter of one model, which it does not keep alive."""

    def __init__(self, parameters: Sequence[Described] = ()) -> None:
        # A step looks each parameter up several times, which PyTorch's weak dictionary makes slow.
        self._names: dict[int, tuple[str, Callable[[], Any]]] = {
            id(p.tensor): (p.names[0], weakref.ref(p.tensor)) for p in parameters
        }

    @classmethod
    def from_mapping(cls, tensors: Mapping[str, Any]) -> Names:
        """These are kept alive: PyTorch cannot swap a tensor that has weak references."""
        names = cls()
        names._names = {id(t): (name, partial(_identity, t)) for name, t in tensors.items()}
        return names

    def __len__(self) -> int:
        return len(self.parameters())

    def parameters(self) -> dict[str, Any]:
        return {name: p for name, find in self._names.values() if (p := find()) is not None}

    def where(self, keeps: Callable[[str], bool]) -> Names:
        subset = Names()
        subset._names = {key: entry for key, entry in self._names.items() if keeps(entry[0])}
        return subset

    def get(self, parameter: Any) -> str | None:
        entry = self._names.get(id(parameter))
        return entry[0] if entry is not None and entry[1]() is parameter else None

    def of(self, parameter: Any) -> str:
        """Raises ArgumentError for a parameter that the model did not have."""
        name = self.get(parameter)
        if name is None:
            raise ArgumentError(
                f"a parameter of shape {tuple(parameter.shape)} was not in the model when the hook "
                "was made: a lossy method keeps its error-feedback state by parameter name"
            )
        return name


def _identity(tensor: Any) -> Any:
    return tensor
