"""Measures steps for the policies "auto" and "adaptive", and holds the spec that they choose.

For a fixed spec there is no policy, and nothing changes from step to step.
"""

from __future__ import annotations

import contextlib
import logging
import statistics
import time
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from typing import Any

import torch

from gradwire import _core
from gradwire.dtypes import parse_dtype
from gradwire.torch import _compat
from gradwire.torch._config.options import Options
from gradwire.torch._config.spec import parse_spec
from gradwire.torch._layout import Layout
from gradwire.torch._session.no_gain import NoGainNotice
from gradwire.torch._session.spans import Spans
from gradwire.torch._stats import Choice, Stats

_logger = logging.getLogger("gradwire.torch")
_KEPT_TIMES = 101  # of steps, for the median that stats() gives
# The candidates that stand for those in checkpoints of version 0.1.
_SUCCESSORS = {"lossless(level=1)": "lossless(level=0)", "lossless": "lossless(level=2)"}
_PLAIN = parse_spec("none")


class Tuner:
    """Its attributes are the same on all ranks, and change only between steps."""

    def __init__(
        self,
        options: Options,
        rank: int,
        world: int,
        lossy: _core.LossyState | None = None,
        *,
        device_coding_s: float | None = None,
    ) -> None:
        """A lossy state that has a policy runs it itself, and this object only reports on it.

        device_coding_s: the seconds for a byte, if a device codes.
        """
        self._options, self._rank, self._lossy = options, rank, lossy
        is_plain_first = options.order == "gloo" or world == 1 or device_coding_s is not None
        self._names = options.spec.candidates(is_plain_first)
        self._specs = [parse_spec(text) for text in self._names]
        is_planned = options.spec.is_auto and world > 1
        self._planner = (
            _make_planner(options, self._names, world, device_coding_s) if is_planned else None
        )
        self._status: _core.PolicyStatus | None = None
        self._times: deque[float] = deque(maxlen=_KEPT_TIMES)  # since the last decision
        self._ended: float | None = None
        self._busy_s = self._blocked_s = self._last_s = self._last_came = 0.0
        self.spans = Spans()
        self.spec = self._specs[0]
        self.is_measuring = self.wants_gradients = False
        self.decides = False  #: ranks combine ``numbers`` at the end of this step
        self._report: Callable[..., None] | None = None
        self.report_to(NoGainNotice())
        self._follow_policy()

    def report_to(self, notice: NoGainNotice) -> None:
        """Pass the decisions of "auto" on to this notice."""
        if self._planner is not None:
            self._report = partial(notice.report, notice.add_group(self._rank))

    def lines(self) -> list[str]:
        """Return the lines that ranks compare when a layout is new."""
        if self._planner is None:
            return []
        origin = "a decision or a checkpoint" if self._planner.save() else "the start"
        return [f"auto with {self.spec.text}, from {origin}"]

    def describe(self, totals: Stats) -> Stats:
        """Add the spec and the level in use to the totals."""
        status, choice = self._status, None
        if status is not None and status.spec:
            median_s = statistics.median(list(self._times) or [0.0])
            choice = Choice(
                status.spec, status.reason, 1e3 * status.predicted_step_s, 1e3 * median_s
            )
        elif self._options.spec.is_auto:
            reason = "left to the NCCL plugin" if self._options.uses_plugin else "not measured yet"
            choice = Choice(self.spec.text, reason, 0.0, 0.0)
        level = self.spec.level(self._options.link.level)
        policy_ms = 1e3 * status.policy_s if status else 0.0
        return replace(totals, choice=choice, level=level, policy_ms=policy_ms)

    def save(self) -> dict[str, str]:
        """Return the spec that "auto" has chosen, which is "" before its first decision."""
        saved = self._planner.save() if self._planner else b""
        return {"choice": self._names[saved[0]] if saved else ""}

    def resume(self, state: dict[str, Any]) -> None:
        """Begin with the choice of an earlier run. This has no effect after the first step.

        Releases 0.2 and 0.3 also saved a "plan" by tensor, which never affects the results.
        """
        cast, plus, method = str(state.get("choice")).rpartition("+")
        choice = cast + plus + _SUCCESSORS.get(method, method)
        if self._planner is not None and self._ended is None and choice in self._names:
            self._planner.load(bytes([self._names.index(choice)]))
        self._follow_policy()

    # --- in a step --------------------------------------------------------------------------------

    def offer(self, layout: Layout, buffer: torch.Tensor, route: str) -> None:
        """Let "auto" sample a bucket before its exchange, in a step that ``wants_gradients``."""
        assert isinstance(self._planner, _core.Planner)
        dtype, data = parse_dtype(buffer.dtype), buffer.cpu().view(torch.uint8).numpy()
        self._planner.observe(layout.label, dtype, layout.tensors, data, _core.Route[route])

    @contextlib.contextmanager
    def timing(self, tensor: torch.Tensor) -> Iterator[None]:
        """Time a collective that blocks the host or, on a device, the current stream."""
        began, begin = time.monotonic(), self.begin_span(tensor)
        yield
        if begin is not None:
            self.spans.add(begin)
        elif self.is_measuring:
            self._blocked_s += time.monotonic() - began

    def begin_span(self, tensor: torch.Tensor) -> torch.Event | None:
        """Start timing a plain collective on a device, if a policy needs that time."""
        is_wanted = self.is_measuring or (self._lossy is not None and self.spec is _PLAIN)
        return self.spans.mark(tensor.device) if is_wanted and _compat.has_streams(tensor) else None

    def note_bucket(self, came: float, seconds: float) -> None:
        """Count a finished bucket, which the front end handed over at the time ``came``."""
        if self._lossy is not None and self.spec is _PLAIN:
            self._lossy.note_plain(seconds)
        self._busy_s += seconds
        if came >= self._last_came:  # buckets that go side by side may end in another order
            self._last_came, self._last_s = came, seconds

    def note_bytes(self, sent: int, plain: int) -> None:
        """Count what has left the node, and what would have in plain training."""
        if isinstance(self._planner, _core.DevicePlanner):
            self._planner.note_bytes(sent, plain)

    # --- at its end -------------------------------------------------------------------------------

    def numbers(self) -> list[int]:
        """Return this rank's measurements, of which ``end_step`` takes the maximum over ranks."""
        return self._planner.numbers() if self._planner else []

    def end_step(self, combined: list[int], has_failed: bool) -> bool:
        """Advance the policy, and tell whether it has ended a measurement."""
        before, times = self._status, self._take_times()
        if self._planner is not None and has_failed:
            self._planner.fail_step()
        elif self._planner is not None:
            self._planner.end_step(combined, *times)
        if times[0] and not (has_failed or self.is_measuring):
            self._times.append(times[0])
        self._follow_policy()
        if before is None or self._status is None or self._status.decisions == before.decisions:
            return False
        self._times.clear()
        if self._rank == 0:
            _logger.info("%s", self._status.summary)
        if self._report is not None:
            # After a cast, or in another order of summation, PyTorch alone would give other bits.
            self._report(is_plain=self.spec.text == "none", reason=self._status.reason)
        return True

    def _take_times(self) -> tuple[float, float, float, float]:
        now = time.monotonic()
        if self._blocked_s:
            self.note_bucket(now - self._blocked_s, self._blocked_s)
            self._blocked_s = 0.0
        times = now - (self._ended or now), self._busy_s, now - self._last_came, self._last_s
        self._ended, self._busy_s, self._last_s = now, 0.0, 0.0
        return times

    def _follow_policy(self) -> None:
        if (planner := self._planner) is not None:
            self.spec = self._specs[planner.candidate]
            self.wants_gradients = isinstance(planner, _core.Planner) and planner.wants_gradients
            self.decides = planner.decides
            self._status = planner.status()
        elif self._lossy is not None:
            is_plain = self._lossy.is_plain and not self._options.is_hierarchical
            self.spec = _PLAIN if is_plain else self._options.spec
            self._status = self._lossy.status()
        self.is_measuring = self._status is not None and self._status.is_measuring


def _make_planner(
    options: Options, names: list[str], world: int, device_coding_s: float | None
) -> _core.Planner | _core.DevicePlanner:
    link, settings = options.link, _core.PlannerOptions()
    settings.names, settings.world, settings.every = names, world, options.spec.every
    if device_coding_s is not None:
        return _core.DevicePlanner(settings, device_coding_s)
    settings.plans_tensors = False  # A plan by tensor has never been measured to be faster.
    if link.is_slow and not options.has_device_backend:  # which may have a faster network
        settings.guess = 1 if link.level == 0 else 2
    return _core.Planner(settings, options.threads)
