"""Names of parameters, under which lossy methods keep what is not sent.

In: a model's parameters as ``describe`` tells them. Out: the name of each. Assumes: names last over
restarts; a tied parameter goes by its first one.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from torch.utils.weak import WeakTensorKeyDictionary

from gradwire.errors import ArgumentError
from gradwire.torch._config.roles import Described


class Names:
    """The name of each parameter of one model, which it does not keep alive."""

    def __init__(self, parameters: Sequence[Described] = ()) -> None:
        self._names: Any = WeakTensorKeyDictionary()
        for parameter in parameters:
            self._names[parameter.tensor] = parameter.names[0]

    @classmethod
    def from_mapping(cls, tensors: Mapping[str, Any]) -> Names:
        """These are kept alive: PyTorch cannot swap a tensor that has weak references."""
        names = cls()
        names._names = {tensor: name for name, tensor in tensors.items()}
        return names

    def __len__(self) -> int:
        return len(self._names)

    def parameters(self) -> dict[str, Any]:
        return {name: parameter for parameter, name in self._names.items()}

    def where(self, keeps: Callable[[str], bool]) -> Names:
        subset = Names()
        subset._names = type(self._names)({p: n for p, n in self._names.items() if keeps(n)})
        return subset

    def get(self, parameter: Any) -> str | None:
        name: str | None = self._names.get(parameter)
        return name

    def of(self, parameter: Any) -> str:
        """Raises ArgumentError for a parameter that the model did not have."""
        name = self.get(parameter)
        if name is None:
            raise ArgumentError(
                f"a parameter of shape {tuple(parameter.shape)} was not in the model when the hook "
                "was made: a lossy method keeps its error-feedback state by parameter name"
            )
        return name
