"""The doctor's measurements in their order, and the advice that follows from them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

import torch
import torch.distributed as dist

from gradwire.doctor.job import DTYPES, Job
from gradwire.doctor.network import Network, survey, tcp_limits
from gradwire.doctor.trials import (
    FP16_HOOK,
    PLAIN,
    Contender,
    Trial,
    backend_bytes_per_s,
    run_trial,
)

SPECS = ("lossless", "qsgd", "powersgd")
WORTHWHILE = 1.1  #: a smaller speed-up is within the error of a prediction
_SAMPLE_S, _SAMPLE_ROUND_TRIPS = 0.7, 16


@dataclass(frozen=True)
class Prediction:
    contender: Contender
    trial: Trial
    step_s: float
    speed_up: float


@dataclass(frozen=True)
class Findings:
    job: Job
    backend: str
    backend_bytes_per_s: float
    network: Network
    tcp_limits: list[dict[str, str]]
    predictions: list[Prediction]  #: plain PyTorch's first

    @property
    def faults(self) -> list[str]:
        return [f"{p.contender.name}: {p.trial.fault}" for p in self.predictions if p.trial.fault]

    def best(self, *, is_lossy: bool) -> Prediction | None:
        """Return the spec to recommend, or None if none is clearly faster than its alternatives.

        Those are plain PyTorch and, for a lossy spec, the lossless ones and PyTorch's lossy hooks.
        A later spec replaces an earlier one only if it is clearly faster than that too.
        """
        rivals = [p for p in self.predictions if is_lossy or not p.contender.is_lossy]
        ours = [p for p in rivals if p.contender.is_gradwire and p.contender.is_lossy == is_lossy]
        best, step_s = None, min(p.step_s for p in rivals if p not in ours)
        for prediction in ours:
            if WORTHWHILE * prediction.step_s <= step_s and not self.faults:
                best, step_s = prediction, prediction.step_s
        return best


def examine(
    job: Job,
    specs: Sequence[str],
    device: torch.device,
    announce: Callable[[Contender], None] = lambda _: None,
) -> Findings:
    """All ranks of the default group call it alike, and get the same findings."""
    network = survey(device)
    plain_rate = backend_bytes_per_s(device, network.round_trip_s)
    sample_s = max(_SAMPLE_S, _SAMPLE_ROUND_TRIPS * network.round_trip_s)
    predictions: list[Prediction] = []
    for contender in _contenders(job, specs, network):
        announce(contender)
        rate = network.bytes_per_s if contender.is_gradwire else plain_rate
        trial = run_trial(contender, job, sample_s * rate / DTYPES[job.dtype], device)
        step_s = job.step_s(trial.cost)
        plain_s = predictions[0].step_s if predictions else step_s
        predictions.append(Prediction(contender, trial, step_s, plain_s / step_s))
    limits = tcp_limits(network, plain_rate)
    return Findings(job, str(dist.get_backend()), plain_rate, network, limits, predictions)


def _contenders(job: Job, specs: Sequence[str], network: Network) -> list[Contender]:
    contenders = [Contender(PLAIN)]
    if DTYPES[job.dtype] > 2:
        contenders.append(Contender(FP16_HOOK))
    has_shared_links = 1 < len(network.nodes) < dist.get_world_size()
    for spec in specs:
        if not (has_shared_links and Contender(spec).is_lossy):
            contenders.append(Contender(spec))
        if has_shared_links:
            contenders.append(Contender(spec, sums_nodes_first=True))
    return contenders
