"""What follows from the runs: faults, a predicted step, its limit and the advice."""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from statistics import median

from gradwire.doctor.examination import WORTHWHILE
from gradwire.doctor.job import DTYPES, Cost, Job
from gradwire.doctor.nccl import bits
from gradwire.doctor.nccl.collectives import FROZEN, NEW, REDUCTIONS, UPDATED, dtype_of
from gradwire.doctor.nccl.plan import message_elements, own_cases
from gradwire.doctor.nccl.runs import (
    FORCED,
    NO_SHARED_MEMORY,
    PLAIN,
    PLUGIN,
    SOCKET_THREADS,
    THREADED,
    Run,
)
from gradwire.doctor.nccl.traffic import COLLECTIVES, SHARDED_KINDS, Case, share_of_bytes

KINDS = tuple(COLLECTIVES)
#: The history stores whole pages and an index, so the advised budget exceeds the weights.
_BUDGET_MARGIN = 1.1
#: If a node leaves more than this share uncompressed for lack of time, its cores are the limit.
#: Some goes uncompressed on any link, such as the first messages of a connection.
_TOLERATED_SHARE = 0.2
_NETWORK_FAULT = re.compile(
    "no progress|socket|connect|ncclSystemError|ncclRemoteError", re.IGNORECASE
)
_FAULTS = {
    bits.PLUGIN_WRONG: "Bits differ",
    bits.UNDECIDED: "The plugin's runs agree with each other, but with neither of NCCL's,",
    bits.PLAIN_WRONG: f"NCCL {PLAIN} delivered wrong bits",
    bits.THREADED_WRONG: f"NCCL {THREADED} delivered wrong bits",
    bits.NCCL_WRONG: "NCCL's two runs without the plugin differ",
}
_CHECK_NCCL = "Unset NCCL_PROTO if you have set it, or else check the hardware, and check again."


@dataclass(frozen=True)
class Timing:
    operation: str
    data: str
    elements: int
    plain_s: float
    plugin_s: float
    wrong_ranks: list[int]  #: The plugin's results are wrong on these.
    #: The times above are medians. These are the repetitions that favor the plugin least.
    fastest_plain_s: float
    slowest_plugin_s: float
    threaded_s: float  #: This is the median on NCCL's sockets with threads.
    #: For each cause in `bits`, this has the ranks on which it makes the runs differ.
    differences: dict[str, list[int]] = field(default_factory=dict)


@dataclass(frozen=True)
class Prediction:
    plain_s: float
    plugin_s: float
    limit: str  #: This is "link", "cores" or "memory".
    history_bytes: int  #: A node needs this much for the job's weights.
    history_budget: int  #: The node with the least memory allows this much.
    threaded_s: float
    plugin_with_memory_s: float  #: This is the step if the history has all that it needs.
    bytes_share: float  #: This is the share of NCCL's bytes that the plugin sends.


@dataclass
class Findings:
    job: Job
    kind: str
    nodes: list[Run]  #: Each node is represented by the rank that sent the most.
    ranks: int
    timings: list[Timing] = field(default_factory=list)
    #: These say for each node how the plugin sent NCCL's bytes.
    shares: list[dict[str, float]] = field(default_factory=list)
    faults: list[str] = field(default_factory=list)
    prediction: Prediction | None = None
    advice: str = ""
    #: These are the shares in the run that forces compression and the history on.
    checked_shares: list[dict[str, float]] = field(default_factory=list)
    #: All ranks are on one machine and act as nodes, so the times say nothing about a cluster.
    is_rehearsal: bool = False
    #: The prediction is for so many ranks. Only on one machine can they differ from `ranks`.
    predicted_ranks: int = 0

    def __post_init__(self) -> None:
        self.predicted_ranks = self.predicted_ranks or self.ranks


def compare(
    job: Job,
    kind: str,
    runs: dict[str, list[Run]],
    interface_advice: str,
    *,
    is_rehearsal: bool = False,
    ranks: int | None = None,
) -> Findings:
    """Take the runs of all ranks. They end with one that fails, or that lacks the plugin."""
    found = Findings(job, kind, _busiest(runs.get(PLUGIN, runs[PLAIN])), len(runs[PLAIN]))
    found.is_rehearsal, found.predicted_ranks = is_rehearsal, ranks or found.ranks
    found.shares = [_traffic(node)[1] for node in found.nodes]
    name, last = list(runs.items())[-1]
    found.faults = [
        f"Rank {rank} on {run.host} failed {name}: {run.failure}"
        for rank, run in enumerate(last)
        if run.failure
    ]
    suspects = {f"On {run.host}, {run.bad_interface}." for run in last if run.bad_interface}
    if any(NO_SHARED_MEMORY in fault for fault in found.faults):
        gigabytes = max(8, *Counter(run.host for run in last).values())
        found.advice = (
            f"NCCL needs more room in /dev/shm. Start the container with --shm-size={gigabytes}g, "
            "and check again."
        )
    elif name == PLAIN and suspects and _NETWORK_FAULT.search("".join(found.faults)):
        found.faults += sorted(suspects)
        found.advice = interface_advice
    elif name == THREADED:
        found.advice = "The bits are not checked: NCCL's sockets fail with threads, as shown above."
    elif name == PLAIN:
        found.advice = "Fix the error above first: NCCL fails even without the plugin."
    elif found.faults:
        found.advice = "Do not use the plugin until the error above is fixed."
    elif _uses_plugin(runs[PLAIN]):
        found.faults = ["NCCL loaded the plugin in both runs."]
        found.advice = "Remove the plugin from NCCL's configuration files, and check again."
    elif not _uses_plugin(runs[PLUGIN]):
        found.advice = "Do not use the plugin: these nodes keep their own transport, as said above."
    else:
        found.checked_shares = [_traffic(node)[1] for node in _busiest(runs[FORCED])]
        found.timings = [_timing(runs, case) for case in range(len(last[0].samples))]
        judge(found)
    return found


def judge(found: Findings) -> None:
    """Add the faults, the prediction and the advice that follow from the timings."""
    found.faults = [
        f"{_FAULTS[cause]} on ranks {ranks}: {t.operation} of {t.elements:,} {t.data}."
        for t in found.timings
        for cause, ranks in t.differences.items()
        if cause in _FAULTS
    ]
    causes = {cause for t in found.timings for cause in t.differences}
    if bits.PLUGIN_WRONG in causes:
        found.advice = "Do not use the plugin: results differ. Please file a bug with this report."
    elif bits.UNDECIDED in causes:
        found.advice = (
            f"The bits are not confirmed: either NCCL or the plugin is wrong. {_CHECK_NCCL} "
            "If the same results differ again, please file a bug with this report."
        )
    elif found.faults:
        found.advice = f"NCCL itself gave wrong results; the plugin's were right. {_CHECK_NCCL}"
    elif not any(_traffic(node)[0] for node in found.nodes):
        found.advice = "Do not use the plugin: NCCL uses no network between these ranks."
    else:
        found.prediction = _predict(found)
        found.advice = _advise(found, found.prediction)


def _advise(found: Findings, step: Prediction) -> str:
    if found.is_rehearsal:
        more = "More GPUs send a larger share; pass their number as --ranks. "
        return (
            f"The plugin gives NCCL's bits on these GPUs, and on a cluster of "
            f"{found.predicted_ranks} should send {step.bytes_share:.0%} of this job's bytes. "
            f"{more if found.predicted_ranks == found.ranks else ''}"
            "Speed on one machine means nothing, so run the doctor on several nodes for step "
            "times. To measure your own job's bytes here, start it with "
            "'gradwire nccl --rehearse --'."
        )
    speed_up = step.plain_s / step.plugin_s
    with_memory = step.plain_s / step.plugin_with_memory_s
    tuned = step.plain_s / step.threaded_s
    if tuned >= WORTHWHILE and with_memory < WORTHWHILE * tuned:
        settings = " ".join(f"{name}={value}" for name, value in SOCKET_THREADS.items())
        return (
            f"Tuning NCCL gains about as much as the plugin: with {settings}, steps should be "
            f"{tuned:.1f} times as fast. Set those, and check again."
        )
    extremes = [
        replace(t, plain_s=t.fastest_plain_s, plugin_s=t.slowest_plugin_s) for t in found.timings
    ]
    worst = _predict(replace(found, timings=extremes))
    if with_memory < WORTHWHILE or worst.plugin_with_memory_s >= worst.plain_s:
        return "Do not use the plugin: it would not make this job's steps clearly faster."
    if step.limit == "memory" and f"{with_memory:.1f}" != f"{speed_up:.1f}":
        return (
            f"Start the job with 'gradwire nccl GRADWIRE_NCCL_HISTORY={_budget_for(step)} --', if "
            f"each node has that much to spare: steps should be {with_memory:.1f} times as fast, "
            f"and {speed_up:.1f} times with today's budget."
        )
    return f"Start the job with 'gradwire nccl --': steps should be {speed_up:.1f} times as fast."


def _budget_for(step: Prediction) -> str:
    wanted = _BUDGET_MARGIN * step.history_bytes
    return f"{math.ceil(wanted / 1e9)}GB" if wanted >= 1e10 else f"{math.ceil(wanted / 1e6)}MB"


def _busiest(ranks: list[Run]) -> list[Run]:
    by_host = {run.host: run for run in sorted(ranks, key=lambda run: _traffic(run)[0])}
    return [by_host[host] for host in sorted(by_host)]


def _uses_plugin(runs: list[Run]) -> bool:
    return any(run.record for run in runs)


def _traffic(run: Run) -> tuple[float, dict[str, float]]:
    """Return the bytes that NCCL has sent through the plugin, and the share of each form."""
    if not run.record:
        return 0, {}
    total = run.record["sent_bytes"]
    return total, {form: size / total for form, size in run.record["forms"].items() if size}


def _timing(runs: dict[str, list[Run]], case: int) -> Timing:
    samples = {name: [run.samples[case] for run in ranks] for name, ranks in runs.items()}
    plain, plugin, threaded = (
        [max(step) for step in zip(*(rank.seconds for rank in samples[name]), strict=True)]
        for name in (PLAIN, PLUGIN, THREADED)
    )
    first = samples[PLAIN][0]
    is_on_sockets = all(run.is_on_sockets for run in runs[PLAIN])
    may_reorder = first.operation in REDUCTIONS and not is_on_sockets
    differences: dict[str, list[int]] = {}
    for rank in range(len(runs[PLAIN])):
        digests = (samples[name][rank].digest for name in (PLAIN, THREADED, PLUGIN, FORCED))
        for cause in bits.causes(*digests, may_reorder=may_reorder):
            differences.setdefault(cause, []).append(rank)
    wrong = differences.get(bits.PLUGIN_WRONG, [])
    times = median(plain), median(plugin), wrong, min(plain), max(plugin), median(threaded)
    return Timing(first.operation, first.data, first.elements, *times, differences)


def _model_seconds(found: Findings, seconds_of: Callable[[Timing], float]) -> dict[Case, float]:
    """Return the time in which each of the job's collectives carries the whole model.

    Latency counts once for each of the job's messages, even if the timed ones had another size.
    """
    message, seconds = message_elements(found.job, found.kind), {}
    for case in own_cases(found.kind):
        timed = [t for t in found.timings if (t.operation, t.data) == case]
        cost = Cost.fit(*((t.elements, seconds_of(t)) for t in (timed[0], timed[-1])))
        seconds[case] = found.job.parameters * (cost.element_s + cost.fixed_s / message)
    return seconds


def _predict(found: Findings) -> Prediction:
    job = found.job
    plain = _model_seconds(found, lambda t: t.plain_s)
    plugin = _model_seconds(found, lambda t: t.plugin_s)
    threaded = _model_seconds(found, lambda t: t.threaded_s)

    needed = _history_bytes(found)
    budget = min(node.history_budget for node in found.nodes)
    # One machine's budget says nothing about the nodes of a cluster.
    kept = min(budget / needed, 1) if needed and not found.is_rehearsal else 1
    within_budget = {
        (operation, data): kept * seconds + (1 - kept) * plugin[operation, NEW]
        for (operation, data), seconds in plugin.items()
    }
    new = [case for case in plain if case[1] == NEW]
    lacks_cores = sum(plugin[case] for case in new) >= sum(plain[case] for case in new) or any(
        shares.get("uncompressed", 0) > _TOLERATED_SHARE for shares in found.shares
    )
    limit = "memory" if kept < 1 else "cores" if lacks_cores else "link"
    plain_s, plugin_s = (_step_s(job, found.kind, each) for each in (plain, within_budget))
    return Prediction(
        plain_s,
        plugin_s,
        limit,
        needed,
        budget,
        threaded_s=_step_s(job, found.kind, threaded),
        plugin_with_memory_s=_step_s(job, found.kind, plugin),
        bytes_share=share_of_bytes(job, found.kind, found.predicted_ranks, kept),
    )


def _history_bytes(found: Findings) -> int:
    """A node keeps the weights that it receives, and those that it sends if they change."""
    passing = 1 - 1 / found.predicted_ranks
    # One machine does not know the cluster's nodes, so it assumes the layout that needs most.
    relays = (found.predicted_ranks if found.is_rehearsal else len(found.nodes)) > 2
    copies = {"ddp": 0, "lora": passing, "broadcast": 2 if relays else 1}
    weight_bytes = found.job.parameters * DTYPES[dtype_of(found.job, "all-gather")]
    return int(copies.get(found.kind, 2 * passing) * weight_bytes)


def _step_s(job: Job, kind: str, seconds: dict[Case, float]) -> float:
    """Take each collective's time for the whole model. A sharded pass overlaps with its own."""
    if kind in (*SHARDED_KINDS, "zero2") and job.micro_batches > 1:
        one = replace(job, compute_s=job.compute_s / job.micro_batches, micro_batches=1)
        # Only one pass of a step gets new weights. ZeRO-2 gathers none for the others.
        gather_s = 0 if kind == "zero2" else seconds["all-gather", FROZEN]
        further = seconds | {("all-gather", UPDATED): gather_s}
        if kind == "fsdp_no_sync":
            further["reduce-scatter", NEW] = 0
        return _step_s(one, kind, seconds) + (job.micro_batches - 1) * _step_s(one, kind, further)
    if kind == "ddp":
        return job.step_s(Cost(0, seconds["all-reduce", NEW] / job.parameters))
    if kind == "broadcast":
        return job.compute_s + seconds["broadcast", UPDATED]
    if kind in ("zero1", "zero2", "megatron"):
        # The weights are gathered after the update. ZeRO-1 does not overlap its gradients either.
        reduce_s, gather_s = (seconds[case] for case in COLLECTIVES[kind])
        if kind == "zero1":
            return job.compute_s + reduce_s + gather_s
        return job.step_s(Cost(gather_s, reduce_s / job.parameters))
    gather_again_s = seconds["all-gather", FROZEN]
    if kind == "lora":
        return max(job.compute_s, 2 * gather_again_s)
    forward_s = max(job.compute_s / 3, seconds["all-gather", UPDATED])
    return forward_s + max(job.compute_s * 2 / 3, gather_again_s + seconds["reduce-scatter", NEW])
