"""Checks that the gradients of a lossy method reach the weights, whatever the loop does.

The rest of this folder handles the loops that are known. This check looks only at the result: how
many steps overflowed, how much of the delivered gradient the loop removed, and how large the
residual has grown. It reads only numbers that are already on the host. It never changes the
method's state, so each rank judges its own part of the model without communication.
"""

from __future__ import annotations

import math
import re
import statistics
from collections import deque
from collections.abc import Callable, Mapping

import numpy as np

from gradwire import _core
from gradwire.torch._stats import LossyOutcome

WINDOW = 50  #: The figures cover so many steps.
_MOST_OVERFLOWS = 0.6  # A GradScaler skips its first steps.
_MOST_REMOVED = 0.75
#: If dgc applies SGD's momentum, it warns once so many of the last ``WINDOW`` steps were clipped.
_MOST_CLIPPED = 10
_CLIPPED = 0.9  # A clipped step keeps less than this share of its norm.
_UNCHANGED = 0.99  # Rounding keeps more than this share.
#: A residual may hold so many gradients, or ``_PER_DELAY`` for each step of the method's delay.
_MOST_RESIDUAL = 1000
_PER_DELAY = 20  # Momentum correction at 0.9 adds each gradient ten times.
_SAMPLE = 2**12  # A residual's norm is estimated from at least so many of its elements.


class OutcomeCheck:
    def __init__(self, state: _core.LossyState, warn: Callable[[str], None]) -> None:
        self._state = state
        self._warn = warn
        self.outcome: LossyOutcome | None = None  #: It describes the last complete window.
        #: The largest ratio so far, up to 1. A loop that scales all gradients by it loses nothing.
        self.best_ratio = 0.0
        self._minds_size = False
        self._has_dgc = re.search(r"\bdgc\b", state.spec) is not None
        self._momentum = 0.0
        self._clipped: deque[bool] = deque(maxlen=WINDOW)
        self._largest_gradient = 0.0
        self._largest_residual = 0.0
        self._warnings: dict[str, str] = {}
        # These describe the current window.
        self._steps = 0
        self._skipped = 0
        self._overflows = 0
        self._ratios: list[float] = []

    def note_optimizer(self, options: Mapping[str, object], momentum: float) -> None:
        """Take a parameter group, and the momentum that the method has taken over from SGD.

        Adam, RMSprop, Muon and the like normalize the gradient, so clipping does not shorten their
        steps. They have an ``eps`` for that division, or else ``betas``, as Lion does.
        """
        self._minds_size |= "eps" not in options and "betas" not in options
        self._momentum = momentum

    def note_ratio(self, ratio: float) -> None:
        """Take the norm of what an optimizer was given, over that of the delivered gradient."""
        self._ratios.append(ratio)
        self.best_ratio = max(self.best_ratio, min(ratio, 1.0))
        if self._has_dgc and self._momentum and self._minds_size:
            self._check_clipped(ratio)

    def end_step(
        self, *, is_skipped: bool, sizes: Callable[[], Mapping[str, float]], overflows: bool = False
    ) -> None:
        """Call it between passes. sizes: returns the usual norm of each tensor's gradient."""
        self._steps += 1
        self._skipped += is_skipped
        self._overflows += overflows
        if self._steps < WINDOW:
            return
        self._check_overflows()
        skipped = self._skipped / self._steps
        removed = self._check_removed()
        residual = self._check_residual(sizes())
        self.outcome = LossyOutcome(skipped, removed, residual, tuple(self._warnings.values()))
        self._steps = 0
        self._skipped = 0
        self._overflows = 0
        self._ratios = []

    def _check_overflows(self) -> None:
        """Other discards cause no warning here, because healthy loops make any number of them."""
        if self._overflows / self._steps > _MOST_OVERFLOWS:
            self._warn_once(
                "overflows",
                f"{self._overflows} of the last {self._steps} steps were skipped because their "
                "gradients were not finite, so the model may have stopped training. Compare with "
                "the spec 'lossless'",
            )

    def _check_clipped(self, ratio: float) -> None:
        """A limit leaves small gradients unchanged, unlike a division by a count of tokens."""
        self._clipped.append(ratio < _CLIPPED and self.best_ratio > _UNCHANGED)
        if sum(self._clipped) >= _MOST_CLIPPED:
            self._warn_once(
                "removed",
                f"the loop has shortened {_MOST_CLIPPED} recent gradients, probably by clipping, "
                "and what it cuts off is lost. dgc has taken over SGD's momentum of "
                f"{self._momentum:.3g}, so .grad includes it and is larger than in dense training. "
                f"Multiply the loop's limit by {1 / (1 - self._momentum):.3g}",
            )

    def _check_removed(self) -> float:
        if not (self._ratios and self.best_ratio):
            return 0.0
        share = max(1 - statistics.median_high(self._ratios) / self.best_ratio, 0.0)
        if share > _MOST_REMOVED and self._minds_size:
            self._warn_once(
                "removed",
                f"in the last {self._steps} steps, the loop removed {share:.0%} of the delivered "
                "gradient before the optimizer's step, probably by clipping, and that part is "
                "lost. A delivered element is the sum of many steps, so a limit that suits dense "
                "gradients is too low. Raise the limit of clip_grad_norm_ or clip_grad_value_, "
                "or use qsgd",
            )
        return share

    def _check_residual(self, sizes: Mapping[str, float]) -> float:
        # Gradients shrink as a model converges, which must not look like a growing residual.
        self._largest_gradient = max(self._largest_gradient, math.hypot(*sizes.values()))
        if not self._largest_gradient:
            return 0.0
        kinds = _core.LossyArray.residual, _core.LossyArray.mean_residual
        arrays = (self._state.array(name, kind) for name in sizes for kind in kinds)
        norm = math.sqrt(sum(_squared_norm(array) for array in arrays if array.size))
        grows = norm > self._largest_residual > 0
        self._largest_residual = max(self._largest_residual, norm)
        gradients = norm / self._largest_gradient
        if grows and gradients > _MOST_RESIDUAL and gradients > _PER_DELAY * self._longest_delay():
            self._warn_once(
                "residual",
                f"the residual has reached {gradients:.3g} times the norm of a gradient and is "
                "still growing, so error feedback does not deliver what it holds back. Compress "
                "less (a higher keep, levels or matrix_rank), or use the method's defaults",
            )
        return gradients

    def _longest_delay(self) -> float:
        return max((delay.steps for delay in self._state.delays()), default=0.0)

    def _warn_once(self, kind: str, text: str) -> None:
        if kind not in self._warnings:
            self._warnings[kind] = text
            self._warn(text)


def _squared_norm(array: np.ndarray) -> float:
    """Estimate it. An odd stride visits all columns of a matrix whose width is a power of two."""
    sample = array[:: array.size // (2 * _SAMPLE) | 1]
    return float(np.square(sample, dtype=np.float64).sum()) * array.size / sample.size
