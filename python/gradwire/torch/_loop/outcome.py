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
from collections.abc import Callable, Mapping, Sequence

import numpy as np

from gradwire import _core
from gradwire.torch._loop.limits import LimitDetector
from gradwire.torch._stats import LossyOutcome

WINDOW = 50  #: The figures cover so many steps.
_MOST_OVERFLOWS = 0.6  # A GradScaler skips its first steps.
_MOST_REMOVED = 0.75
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
        self._limit = LimitDetector()
        self._has_named_limit = False
        self._has_halved = False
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

    def note_ratio(self, ratio: float, norms: Sequence[float] = (), is_exact: bool = True) -> None:
        """Take the norm of what an optimizer was given, over that of the delivered gradient.

        norms, is_exact: as for ``LimitDetector.is_clipped``.
        """
        self._ratios.append(ratio)
        self.best_ratio = max(self.best_ratio, min(ratio, 1.0))
        may_advise = self._amplifies and not self._has_named_limit
        if may_advise and self._limit.is_clipped(ratio, norms, is_exact):
            self._warn_once(
                "removed",
                "the loop has shortened a gradient, probably by clipping, and what it cuts off is "
                f"lost. {self._advise_limit()}",
            )

    def note_halving(self) -> None:
        """Call it when a residual is halved for a loop that skips large gradients."""
        if not self._has_halved:
            self._has_halved = True
            self._warn(
                "the loop skips ordinary batches until their gradient is made smaller, so it seems "
                "to limit the norm. A delivered gradient includes the residual, so it can be far "
                "larger than a dense one. Whenever this happens, the residual is now halved until "
                "the loop steps again, which loses part of the earlier gradients. "
                + (self._advise_limit() or "Raise the limit, or use qsgd")
            )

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

    @property
    def _amplifies(self) -> bool:
        return self._has_dgc and 0 < self._momentum < 1 and self._minds_size

    def _advise_limit(self) -> str:
        """Return the remedy where dgc applies SGD's momentum, and otherwise nothing.

        The loop's limit may be right already, so the advice must not be relative to that.
        """
        if not self._amplifies:
            return ""
        if self._has_named_limit:
            return "If the limit is already as advised, compare with qsgd"
        self._has_named_limit = True
        return (
            f"dgc has taken over SGD's momentum of {self._momentum:.3g}, so .grad includes it. Use "
            f"{1 / (1 - self._momentum):.3g} times the limit of dense training, and no more. If "
            "the loop already does, leave the limit as it is"
        )

    def _check_removed(self) -> float:
        if not (self._ratios and self.best_ratio):
            return 0.0
        share = max(1 - statistics.median_high(self._ratios) / self.best_ratio, 0.0)
        if share > _MOST_REMOVED and self._minds_size:
            remedy = self._advise_limit() or (
                "A delivered element is the sum of many steps, so a limit that suits dense "
                "gradients is too low. Raise the limit of clip_grad_norm_ or clip_grad_value_, "
                "or use qsgd"
            )
            self._warn_once(
                "removed",
                f"in the last {self._steps} steps, the loop removed {share:.0%} of the delivered "
                "gradient before the optimizer's step, probably by clipping, and that part is "
                f"lost. {remedy}",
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
