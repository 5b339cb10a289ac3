"""What follows from the two runs: faults, a predicted step, its limit and the advice."""

from __future__ import annotations

import statistics
from dataclasses import dataclass, field, replace

from gradwire.doctor.examination import WORTHWHILE
from gradwire.doctor.job import DTYPES, Cost, Job
from gradwire.doctor.nccl.collectives import FROZEN, NEW, UPDATED, Sample
from gradwire.doctor.nccl.runs import PLAIN, PLUGIN, Run

KINDS = ("ddp", "fsdp", "lora", "broadcast")
#: If a node leaves more than this share uncompressed for lack of time, its cores are the limit.
#: Some goes uncompressed on any link, such as the first messages of a connection.
_TOLERATED_SHARE = 0.2


@dataclass(frozen=True)
class Timing:
    operation: str
    data: str
    elements: int
    plain_s: float
    plugin_s: float
    wrong_ranks: list[int]
    #: The times above are medians. These are the repetitions that favor the plugin least.
    fastest_plain_s: float
    slowest_plugin_s: float


@dataclass(frozen=True)
class Prediction:
    plain_s: float
    plugin_s: float
    limit: str  #: This is "link", "cores" or "memory".
    history_bytes: int  #: A node needs this much for the job's weights.
    history_budget: int  #: The node with the least memory allows this much.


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


def compare(job: Job, kind: str, plain: list[Run], plugin: list[Run]) -> Findings:
    """Take the runs of all ranks. There are none with the plugin if NCCL failed without it."""
    runs = plugin or plain
    busiest = {run.host: run for run in sorted(runs, key=lambda run: _traffic(run)[0])}
    found = Findings(job, kind, [busiest[host] for host in sorted(busiest)], len(runs))
    found.shares = [_traffic(node)[1] for node in found.nodes]
    found.faults = [
        f"Rank {rank} on {run.host} failed {PLUGIN if plugin else PLAIN}: {run.failure}"
        for rank, run in enumerate(runs)
        if run.failure
    ]
    if not plugin:
        found.advice = "Fix the error above first: NCCL fails even without the plugin."
    elif found.faults:
        found.advice = "Do not use the plugin until the error above is fixed."
    elif _uses_plugin(plain):
        found.faults = ["NCCL loaded the plugin in both runs."]
        found.advice = "Remove the plugin from NCCL's configuration files, and check again."
    elif not _uses_plugin(plugin):
        found.advice = "Do not use the plugin: these nodes keep their own transport, as said above."
    else:
        found.timings = [
            _timing([run.samples[i] for run in plain], [run.samples[i] for run in plugin])
            for i in range(len(plain[0].samples))
        ]
        judge(found)
    return found


def judge(found: Findings) -> None:
    """Add the faults, the prediction and the advice that follow from the timings."""
    found.faults = [
        f"Bits differ on ranks {t.wrong_ranks}: {t.operation} of {t.elements:,} {t.data}."
        for t in found.timings
        if t.wrong_ranks
    ]
    if found.faults:
        found.advice = "Do not use the plugin: results differ. Please file a bug with this report."
    elif not any(_traffic(node)[0] for node in found.nodes):
        found.advice = "Do not use the plugin: NCCL uses no network between these ranks."
    else:
        found.prediction = _predict(found)
        speed_up = found.prediction.plain_s / found.prediction.plugin_s
        extremes = [
            replace(t, plain_s=t.fastest_plain_s, plugin_s=t.slowest_plugin_s)
            for t in found.timings
        ]
        worst = _predict(replace(found, timings=extremes))
        found.advice = (
            f"Start the job with 'gradwire nccl --': steps should be {speed_up:.1f} times as fast."
            if speed_up >= WORTHWHILE and worst.plugin_s < worst.plain_s
            else "Do not use the plugin: it would not make this job's steps clearly faster."
        )


def _uses_plugin(runs: list[Run]) -> bool:
    return any(run.record for run in runs)


def _traffic(run: Run) -> tuple[float, dict[str, float]]:
    """Return the bytes that NCCL has sent through the plugin, and the share of each form."""
    if not run.record:
        return 0, {}
    total = run.record["sent_bytes"]
    return total, {form: size / total for form, size in run.record["forms"].items() if size}


def _timing(plain: list[Sample], plugin: list[Sample]) -> Timing:
    def seconds(ranks: list[Sample]) -> list[float]:
        return [max(step) for step in zip(*(rank.seconds for rank in ranks), strict=True)]

    wrong = [rank for rank, own in enumerate(plugin) if own.digest != plain[rank].digest]
    medians = statistics.median(seconds(plain)), statistics.median(seconds(plugin))
    return Timing(*plain[0][:3], *medians, wrong, min(seconds(plain)), max(seconds(plugin)))


def _predict(found: Findings) -> Prediction:
    job, large = found.job, found.timings[-1].elements
    timings = {(t.operation, t.data): t for t in found.timings if t.elements == large}
    plain = {case: t.plain_s * job.parameters / large for case, t in timings.items()}
    plugin = {case: t.plugin_s * job.parameters / large for case, t in timings.items()}

    # A node keeps the weights that it receives, and those that it sends if they change.
    passing, relays = 1 - 1 / found.ranks, len(found.nodes) > 2
    copies = {"ddp": 0, "fsdp": 2 * passing, "lora": passing, "broadcast": 2 if relays else 1}
    needed = int(copies[found.kind] * job.parameters * DTYPES[job.dtype])
    budget = min(node.history_budget for node in found.nodes)
    kept = min(budget / needed, 1) if needed else 1
    within_budget = {
        (operation, data): kept * seconds + (1 - kept) * plugin[operation, NEW]
        for (operation, data), seconds in plugin.items()
    }
    lacks_cores = plugin["all-reduce", NEW] >= plain["all-reduce", NEW] or any(
        shares.get("uncompressed", 0) > _TOLERATED_SHARE for shares in found.shares
    )
    limit = "memory" if kept < 1 else "cores" if lacks_cores else "link"
    plain_s, plugin_s = (_step_s(job, found.kind, each) for each in (plain, within_budget))
    return Prediction(plain_s, plugin_s, limit, needed, budget)


def _step_s(job: Job, kind: str, seconds: dict[tuple[str, str], float]) -> float:
    """Take each collective's time for the whole model. A sharded pass overlaps with its own."""
    if kind == "ddp":
        return job.step_s(Cost(0, seconds["all-reduce", NEW] / job.parameters))
    if kind == "broadcast":
        return job.compute_s + seconds["broadcast", UPDATED]
    gather_again_s = seconds["all-gather", FROZEN]
    if kind == "lora":
        return max(job.compute_s, 2 * gather_again_s)
    forward_s = max(job.compute_s / 3, seconds["all-gather", UPDATED])
    return forward_s + max(job.compute_s * 2 / 3, gather_again_s + seconds["reduce-scatter", NEW])
