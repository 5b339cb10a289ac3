"""Refuses NaN and infinity in the steps in which a policy leaves its tensors to plain all-reduces.

A sum is finite only if every rank's gradient is, so all ranks find the same without a vote.
"""

from __future__ import annotations

from typing import NamedTuple

import torch

from gradwire.errors import ArgumentError
from gradwire.torch import _compat
from gradwire.torch._layout import Layout


class _Finding(NamedTuple):
    layout: Layout
    extremes: torch.Tensor  #: of the mean, on the host
    copied: torch.Event | None


class PlainMeans:
    def __init__(self) -> None:
        self._findings: list[_Finding] = []

    def note(self, layout: Layout, mean: torch.Tensor) -> None:
        """Call it on a stream on which the mean is complete. It does not wait for a device."""
        has_streams = _compat.has_streams(mean)
        extremes = torch.stack(mean.aminmax()).to("cpu", non_blocking=has_streams)
        stream = torch.accelerator.current_stream(mean.device) if has_streams else None
        copied = None if stream is None else _compat.sleeping_event(stream)
        self._findings.append(_Finding(layout, extremes, copied))

    def copies(self) -> list[torch.Event]:
        return [finding.copied for finding in self._findings if finding.copied is not None]

    def take_error(self, where: str) -> ArgumentError | None:
        """Call it once the step's all-reduces and the ``copies`` have ended."""
        findings, self._findings = self._findings, []
        for layout, extremes, _ in findings:
            if not extremes.isfinite().all():
                return ArgumentError(
                    f"{where}, {layout.label}: a rank's gradient is not finite. With a GradScaler, "
                    "call state.bind(scaler=scaler). If the loop skips non-finite steps itself, "
                    "call state.set_loss_scale(1.0) first"
                )
        return None
