"""Warnings about a lossy spec. Rank 0 logs each of them once."""

from __future__ import annotations

import logging

from gradwire import _core
from gradwire.torch._lossy.tensors import Tensors

_logger = logging.getLogger("gradwire.torch")


class Advice:
    def __init__(self, spec: str, rank: int, logged: set[str]) -> None:
        """logged: the texts that have been logged, also by other states of the session."""
        self._spec = spec
        self._rank = rank
        self._logged = logged
        self._has_warned_of_method = False

    def warn(self, text: str, spec: str = "") -> None:
        if self._rank == 0 and text and text not in self._logged:
            self._logged.add(text)
            _logger.warning("%s: %s", spec or self._spec, text)

    def warn_of_method(self, state: _core.LossyState, *, with_adam: bool = False) -> None:
        text = state.warning_without_adam
        if text and not self._has_warned_of_method:
            self._has_warned_of_method = True
            self.warn(text)
        if with_adam:
            self.warn(state.warning.removeprefix(text).lstrip())

    def warn_if_ineffective(self, state: _core.LossyState, tensors: Tensors) -> None:
        """Warn of a spec that cannot halve the bytes, if another one can."""
        text = state.ineffective_spec_warning(list(map(tensors.describe, tensors.trained())))
        # In a reduce-scatter, the names of tensors end in a rank, which means nothing to the user.
        self.warn(text.replace(f"{tensors.suffixes[0]} of shape", " of shape"))
