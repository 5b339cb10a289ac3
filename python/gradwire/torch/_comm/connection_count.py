"""How many of the connections to a rank carry data. Each sender decides that alone."""

from __future__ import annotations

from typing import NamedTuple

MOST_CONNECTIONS = 128
GAIN = 1.1  #: in throughput, that justifies another number
_CHANGE = 1.4  # in throughput, that shows that the link has changed
_FIRST_PAUSE, _LONGEST_PAUSE = 8, 128  # periods between trials


class ConnectionPlan(NamedTuple):
    """The connections between two ranks on different nodes; the same on all ranks."""

    most: int = 1  #: that are opened
    first: int = 1  #: in use at the start
    period_s: float = 0.0  #: of one measurement of throughput; 0 keeps the number fixed


class ConnectionCount:
    """Now and then tries twice or half as many connections, and keeps what is clearly faster.

    Trials become rare while they fail, and resume when the throughput changes. Only time in which
    data waits for a free connection is measured, since only then could the number matter.
    """

    def __init__(self, plan: ConnectionPlan) -> None:
        self.most, self.in_use, self._period_s = plan
        self._chosen, self._rate = self.in_use, 0.0
        self._pause = self._periods_left = _FIRST_PAUSE
        self._grows, self._owed_trials = True, 0
        self._is_settled = False  # new connections begin in slow start
        self._bytes, self._seconds = 0, 0.0
        self._limited_since: float | None = None

    def record(self, size: int, now: float, *, is_limited: bool) -> None:
        """A connection has taken a chunk. is_limited: more data waits, and none is free."""
        if self._limited_since is not None:
            self._bytes += size
            self._seconds += now - self._limited_since
        self._limited_since = now if is_limited else None
        if 0 < self._period_s <= self._seconds:
            rate, self._bytes, self._seconds = self._bytes / self._seconds, 0, 0.0
            if not self._is_settled:
                self._is_settled = True
            elif self.in_use == self._chosen:
                self._watch(rate)
            else:
                self._judge(rate)

    def _watch(self, rate: float) -> None:
        if self._rate and not self._rate / _CHANGE < rate < self._rate * _CHANGE:
            # The period may have begun before the change, so the next one is the measure.
            self._rate, self._pause, self._owed_trials = 0.0, _FIRST_PAUSE, 2
            return
        self._rate = (self._rate + rate) / 2 if self._rate else rate
        self._periods_left -= 1
        if self._periods_left <= 0 or self._owed_trials:
            self._try_next()

    def _judge(self, rate: float) -> None:
        if rate > GAIN * self._rate:
            self._chosen, self._rate = self.in_use, rate
            self._pause, self._owed_trials = _FIRST_PAUSE, 1
        else:
            self.in_use, self._grows = self._chosen, not self._grows
            self._pause = min(2 * self._pause, _LONGEST_PAUSE)
            self._is_settled = False
        self._periods_left = self._pause

    def _try_next(self) -> None:
        if self._chosen in (1, self.most):
            self._grows = self._chosen == 1
        self.in_use = min(2 * self._chosen, self.most) if self._grows else self._chosen // 2
        self._owed_trials = max(self._owed_trials - 1, 0)
        self._is_settled = False
