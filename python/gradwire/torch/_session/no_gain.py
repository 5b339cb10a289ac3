"""Tells the user when "auto" has found that a model does not gain from compression."""

from __future__ import annotations

import logging

_logger = logging.getLogger("gradwire.torch")


class NoGainNotice:
    """The groups of one model share a notice, because GRADWIRE_DISABLE applies to all of them."""

    def __init__(self) -> None:
        self._is_plain: list[bool] = []
        self._is_due = True

    def add_group(self, rank: int) -> int:
        """Return the number under which a group reports. Only the first rank of all groups logs."""
        self._is_due &= rank == 0
        self._is_plain.append(False)
        return len(self._is_plain) - 1

    def report(self, group: int, *, is_plain: bool, reason: str) -> None:
        """Note a group's latest decision, and warn the first time that none of them compresses."""
        self._is_plain[group] = is_plain
        if self._is_due and all(self._is_plain):
            self._is_due = False
            _logger.warning(
                "auto: compression does not make this job faster (%s), so it is off until a later "
                "measurement shows a gain. GRADWIRE_DISABLE=1 also saves the cost of gradwire's "
                "hooks and measurements",
                reason,
            )
